"""Runs the code blocks of a document as one shell script, in which each command has its line number from the document.

blocks.py describes the tags.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

from tests.docs.blocks import Block, DocumentError, parse

IN_BACKGROUND = re.compile(r"(?<!&)&[ \t]*(#.*)?$", re.MULTILINE)
NAMED = re.compile(r"# ([\w-]+\.py)$", re.MULTILINE)
BEGIN = """trap 'echo "line $LINENO: $BASH_COMMAND: ended with $?"; exit 1' ERR; started=()"""
# Stop background commands in reverse order, so that clients stop before their hub. Any failure fails the document.
END = """
trap - ERR
for ((n = ${#started[@]} - 1; n >= 0; n--)); do
    kill "${started[n]}" 2>/dev/null
    wait "${started[n]}"
    status=$?
    [[ $status == @(0|143) ]] || { echo "background command $((n + 1)): ended with $status"; exit 1; }
done
"""


def run(document: str, markdown: str, directory: Path, *, makefile: str = "", timeout: float = 240.0) -> None:
    """Run the code blocks of ``markdown`` in ``directory``. Raise DocumentError if one fails or time runs out."""
    lines = [BEGIN, *markdown.splitlines()[1:]]
    code = {0}
    for block in parse(document, markdown):
        text = ""
        if block.tag == "bash":
            text = IN_BACKGROUND.sub("& started+=($!)", block.text)
        elif block.tag == "python":
            text = f"python {_save(block, directory)}"
        elif block.tag == "bash make":
            _check(document, block, makefile)
        for number, line in enumerate(text.splitlines(), block.line - 1):
            lines[number] = line
            code.add(number)
    script = "\n".join(line if number in code else "" for number, line in enumerate(lines)) + END
    with TemporaryFile("w+", errors="replace") as output:  # background commands would keep a pipe open
        shell = subprocess.Popen(
            ["bash", "-c", script],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            cwd=directory,
            env=_environment(directory),
            process_group=0,
        )
        try:
            outcome = f"ended with {shell.wait(timeout)}"
        except subprocess.TimeoutExpired:
            outcome = f"did not end within {timeout} s"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
        output.seek(0)
        if shell.wait() != 0:
            raise DocumentError(f"{document} {outcome}:\n{output.read()}")


def _save(block: Block, directory: Path) -> str:
    named = NAMED.match(block.text)
    name = named[1] if named else f"line_{block.line}.py"
    (directory / name).write_text(block.text)
    return name


def _environment(home: Path) -> dict[str, str]:
    """Return a reader's environment: the venv first in PATH, a separate home, and no settings for the broker."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith(("BROKER_", "XDG_", "PYTEST_"))}
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return inherited | {"PATH": path, "HOME": str(home), "TERM": "dumb", "COLUMNS": "120"}


def _check(document: str, block: Block, makefile: str) -> None:
    targets = set(re.findall(r"^([\w-]+):", makefile, re.MULTILINE))
    for number, line in enumerate(block.text.splitlines(), block.line):
        words = line.partition("#")[0].split()
        if words and (words[0] != "make" or not {word for word in words[1:] if "=" not in word} <= targets):
            raise DocumentError(f"{document}:{number}: {line!r} is not a make line with targets of the Makefile")
