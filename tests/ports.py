"""Ports that stay free while a test's server is down.

The kernel may give a port of its ephemeral range to any socket of a parallel test, so these lie below that range. Each
xdist worker has its own share of them.
"""

import os
import socket
from contextlib import suppress
from itertools import count

FIRST_PORT, SHARES, SHARE = 10_000, 16, 1_400

_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw-1").removeprefix("gw")) % SHARES
_turns = count(int.from_bytes(os.urandom(2)))  # so that two runs on one machine seldom meet


def free_port():
    """Return a port that is free for TCP and UDP, and that this process has not returned lately."""
    for _ in range(SHARE):
        port = FIRST_PORT + _worker * SHARE + next(_turns) % SHARE
        with suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind(("", port))
            udp.bind(("", port))
            return port
    raise OSError(f"all {SHARE} ports of this worker are in use")


def reserve_port(stack):
    """Return a TCP port that only a server with SO_REUSEADDR can bind, until the ExitStack closes."""
    held = stack.enter_context(socket.socket())
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    return held.getsockname()[1]
