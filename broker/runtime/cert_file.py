"""Checks ``SSL_CERT_FILE``, whose certificate authorities the extension trusts for relays besides the public ones."""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from broker.runtime.files import describe_error, read_whole

__all__ = ["warn_of_unusable_cert_file"]

log = logging.getLogger("broker.relay")


def warn_of_unusable_cert_file(relays: Iterable[str], relay_ca: Path | str | None) -> None:
    """Log a warning if ``SSL_CERT_FILE`` applies to one of these relays and names no readable PEM file."""
    name = os.environ.get("SSL_CERT_FILE")
    applies = relay_ca is None and any(url.startswith("https://") and "@" not in url for url in relays)
    if name and applies and (problem := _find_problem(Path(name))):
        log.warning("SSL_CERT_FILE is ignored for relays, which need a public certificate: %s: %s", name, problem)


def _find_problem(path: Path) -> str | None:
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            return "it is not a regular file"
        with path.open("rb") as file:
            content = read_whole(file)
    except OSError as error:
        return describe_error(error, path)
    return None if b"-----BEGIN CERTIFICATE-----" in content else "it has no PEM certificate in it"
