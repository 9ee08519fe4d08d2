"""Forks ``broker`` commands from a process that has already imported them. forked.py starts it and sends the requests.

usage: python fork_server.py MODULE ...

Standard input is a socket. Each message on it carries the descriptors of a request's connection and of three streams.
"""

import gc
import io
import json
import os
import runpy
import socket
import sys
from importlib import import_module

from pydantic import TypeAdapter


def serve(control):
    """Answer requests until the tests end. Return only in a new process, with the descriptors of its request."""
    control.sendall(b"r")
    while descriptors := socket.recv_fds(control, 1, 4)[1]:
        if (middle := os.fork()) == 0:
            if (command := os.fork()) == 0:
                return descriptors
            os.write(descriptors[0], str(command).encode())
            os._exit(0)  # the test's process adopts the orphan
        os.waitpid(middle, 0)
        for descriptor in descriptors:
            os.close(descriptor)
    os._exit(0)


def reopen(stream):
    """Return a new object for a standard stream, because the old one remembers what kind of file it was."""
    unbuffered = stream.write_through and stream.writable()
    binary = open(stream.fileno(), f"{stream.mode}b", buffering=0 if unbuffered else -1, closefd=False)  # noqa: SIM115
    getattr(binary, "raw", binary).name = stream.name
    by_line = not unbuffered and (stream is sys.stderr or binary.isatty())
    text = io.TextIOWrapper(binary, stream.encoding, stream.errors, "\n", by_line, stream.write_through)
    text.mode = stream.mode
    return text


def take_over(connection, *streams):
    """Give this process the streams, arguments and surroundings of a request."""
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin = sys.__stdin__ = reopen(sys.stdin)
    sys.stdout = sys.__stdout__ = reopen(sys.stdout)
    sys.stderr = sys.__stderr__ = reopen(sys.stderr)
    with open(connection) as file:  # the test goes on when this closes
        request = json.load(file)
        if request["process_group"] is not None:
            os.setpgid(0, request["process_group"])
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv[1:] = request["args"]
    sys.path.insert(0, os.getcwd())  # as `python -m` does


if __name__ == "__main__":
    gc.disable()
    for module in sys.argv[1:]:
        import_module(module)
    TypeAdapter(int)  # typer makes these, and the first one searches all installed packages for plugins
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=os.dup(0)) as control:
        descriptors = serve(control)
    take_over(*descriptors)
    runpy.run_module("broker", run_name="__main__", alter_sys=True)
