"""The ``broker`` command line. Each command has a module; app.py assembles them and turns errors into exit statuses."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from broker.cli.hangup import catch_hangups

__all__ = ["main"]


def main(args: Sequence[str] | None = None) -> int:
    """Run a ``broker`` command line, by default that of this process, and return its exit status."""
    args = list(sys.argv[1:] if args is None else args)
    if args[:1] in (["hub"], ["relay"]):
        catch_hangups()  # before the imports, which take most of the start-up time
    from broker.cli import app

    return app.main(args)
