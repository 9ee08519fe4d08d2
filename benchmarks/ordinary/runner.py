"""The process that runs the turns of one system. It reads requests from stdin and writes results to stdout, as JSON.

It imports only what its turns need and has neither threads nor an event loop, so it can fork participants safely.
"""

from __future__ import annotations

import pkgutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import orjson

from benchmarks.ordinary.participant import Settings
from benchmarks.ordinary.turn import Turn


def run_turn(request: dict[str, Any]) -> dict[str, Any]:
    """Run a turn on a new server and data directory. A turn that breaks off returns only its ``failures``."""
    name = request["scenario"]
    scenario = pkgutil.resolve_name(
        f"benchmarks.tuned.{name}" if ":" in name else f"benchmarks.ordinary.scenarios:{name}"
    )
    settings, deadline = Settings(**request["settings"]), time.monotonic() + request["timeout"]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=request["directory"])))
        turn = Turn(request["system"], settings, request["files"], directory, deadline, stack)
        try:
            return {"failures": [], **scenario(turn, request["messages"], **request["arguments"])}
        except (OSError, EOFError, RuntimeError) as error:
            return {"failures": [str(error) or type(error).__name__]}
        except subprocess.SubprocessError as error:
            return {"failures": [f"the program failed ({type(error).__name__})"]}


if __name__ == "__main__":
    for line in sys.stdin:
        print(orjson.dumps(run_turn(orjson.loads(line))).decode(), flush=True)
