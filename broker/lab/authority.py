"""A minimal certificate authority that issues Ed25519 TLS certificates for relays in labs and tests.

It needs no external program. Do not use it in production: private keys are stored unencrypted next to their
certificates.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from broker import _gossip_ext as ext
from broker.runtime.x509 import Party, certificate_pem, private_key_pem

__all__ = ["Authority", "Issued", "issue_or_reuse"]

VALIDITY: Final = timedelta(days=30)
CLOCK_SKEW_MARGIN: Final = timedelta(days=1)
"""How far a certificate's validity is backdated, so that hosts with a slow clock accept it."""


@dataclass(frozen=True, slots=True)
class Issued:
    """The paths of an issued certificate and its private key, both in PEM format."""

    cert: Path
    key: Path


class Authority:
    """A newly generated TLS certificate authority for labs and tests. It writes its own certificate to ``ca.pem`` in
    ``directory``."""

    def __init__(self, directory: Path) -> None:
        secret = ext.generate_secret()
        self._directory = directory
        self._issuer = Party(f"lab authority {ext.node_id(secret)[:10]}", secret)
        directory.mkdir(parents=True, exist_ok=True)
        self.file = directory / "ca.pem"
        self.file.write_bytes(self._certificate(self._issuer, None, VALIDITY))

    def issue(self, name: str, hosts: Sequence[str], *, validity: timedelta = VALIDITY) -> Issued:
        """Issue a certificate for host names and IP addresses, and write it to ``NAME.pem`` and ``NAME.key`` (mode
        0600)."""
        secret = ext.generate_secret()
        issued = Issued(self._directory / f"{name}.pem", self._directory / f"{name}.key")
        issued.cert.write_bytes(self._certificate(Party(name, secret), hosts, validity))
        with open(os.open(issued.key, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(private_key_pem(secret))
        return issued

    def _certificate(self, subject: Party, hosts: Sequence[str] | None, validity: timedelta) -> bytes:
        now = datetime.now(UTC)
        serial = secrets.randbits(120) | 1
        return certificate_pem(
            subject,
            self._issuer,
            hosts=hosts,
            serial=serial,
            since=now - CLOCK_SKEW_MARGIN,
            until=now + validity,
            key_ids=True,
        )


def issue_or_reuse(directory: Path, name: str, hosts: Sequence[str]) -> Issued:
    """Return a certificate for these hosts, reusing the one in ``directory`` so that clients still trust it after a
    restart.

    If there is none, or it is for other hosts or past half its validity, create a new authority (``ca.pem``) and
    certificate.
    """
    issued = Issued(directory / f"{name}.pem", directory / f"{name}.key")
    hosts_file = directory / f"{name}.hosts"
    wanted = "".join(f"{host}\n" for host in hosts)
    try:
        age = datetime.now(UTC) - datetime.fromtimestamp(issued.cert.stat().st_mtime, UTC)
        if hosts_file.read_text() == wanted and age < VALIDITY / 2:
            return issued
    except FileNotFoundError:
        pass
    issued = Authority(directory).issue(name, hosts)
    hosts_file.write_text(wanted)
    return issued
