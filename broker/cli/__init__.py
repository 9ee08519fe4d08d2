"""The ``broker`` command line. Each command has a module; app.py assembles them and turns errors into exit statuses."""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence

from broker.cli.hangup import catch_hangups

__all__ = ["main"]


def main(args: Sequence[str] | None = None) -> int:
    """Run a ``broker`` command line, by default that of this process, and return its exit status."""
    owns_process = args is None
    args = list(sys.argv[1:] if args is None else args)
    if args[:1] in (["hub"], ["relay"]):
        catch_hangups()  # before the imports, which take most of the start-up time
    if owns_process:  # modules are never garbage, so no collection needs to visit them, now or at the exit
        gc.disable()
    from broker.cli import app
    from broker.runtime import system

    if owns_process:
        system.use_utf8_output()
        app.build_app(*args[:1])  # imports the command
        gc.freeze()
        gc.enable()
    status = app.main(args)
    if owns_process and args[:1] != ["serve"]:  # a served program may have objects to finalize
        gc.freeze()  # for the modules that the command has loaded since
    return status
