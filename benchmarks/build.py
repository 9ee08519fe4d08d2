"""Tells a development build of the extension from a release build, which is the one to measure."""

from __future__ import annotations

import subprocess
import sys

from broker import _gossip_ext as ext

__all__ = ["WARNING", "check_same_build", "warn_of_development_build"]

RELEASE_LEVEL = "3"
"""The optimisation level of a release build."""
WARNING = "" if ext.OPT_LEVEL == RELEASE_LEVEL else "The extension is a development build; run `make setup-release`."


def warn_of_development_build() -> None:
    if WARNING:
        print(WARNING, file=sys.stderr)


def check_same_build(checkout: str) -> None:
    """Raise ValueError unless the extension in ``checkout`` is optimised like ours."""
    program = "from broker import _gossip_ext as ext; print(ext.OPT_LEVEL)"
    done = subprocess.run([sys.executable, "-c", program], cwd=checkout, capture_output=True, text=True, timeout=60)
    if done.stdout.strip() != ext.OPT_LEVEL:
        raise ValueError(f"{checkout} has no extension that is built like ours; run `make setup-release` in both")
