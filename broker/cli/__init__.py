"""The ``broker`` command line. Each command has a module; app.py assembles them and turns errors into exit statuses."""

from broker.cli.app import main

__all__ = ["main"]
