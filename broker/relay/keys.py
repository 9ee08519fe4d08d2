"""The keys that a relay makes for itself and keeps in its data directory, and the certificate for the pinned one."""

from __future__ import annotations

import contextlib
import logging
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from broker import _gossip_ext as ext
from broker.errors import ConfigError
from broker.protocol.relay_ticket import encode_relay_ticket
from broker.runtime.files import describe_error, write_atomically
from broker.runtime.identity import load_server_key
from broker.runtime.x509 import Party, certificate_pem, private_key_pem

__all__ = ["RelayKeys"]

log = logging.getLogger("broker.relay")

PIN_KEY_FILE: Final = "pin.key"
HUBS_KEY_FILE: Final = "hubs.key"
CERTIFICATE_FILE: Final = "pinned.pem"
TICKET_FILE: Final = "relay.ticket"

VALID_SINCE: Final = datetime(1970, 1, 1, tzinfo=UTC)
VALID_UNTIL: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""The date that RFC 5280 gives a certificate that never expires."""


class RelayKeys:
    """A relay's data directory. The directory and its keys are created on first use.

    Raises:
        ConfigError: The directory cannot be created.
        KeyFileError: A key file is invalid, accessible to other users, or cannot be created.
    """

    def __init__(self, directory: Path) -> None:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"the data directory {directory} cannot be used: {describe_error(error, directory)}\n"
                "the relay stores its keys there: make it writable for this user, or choose another directory",
                key="data",
            ) from None
        self._directory = directory
        self._pin_secret = load_server_key(directory / PIN_KEY_FILE, directory)
        self._hubs_secret = load_server_key(directory / HUBS_KEY_FILE, directory)
        self.pin = ext.node_id(self._pin_secret)
        """The public key of the relay's own certificate."""
        self.hub_key = ext.node_id(self._hubs_secret)
        """The public key with which the holders of the relay ticket prove that they have it."""

    def certify(self, host: str) -> tuple[bytes, bytes]:
        """Return a self-signed certificate for the pinned key and its private key, both as PEM.

        The certificate is also saved, for programs that need it as ``relay_ca`` because they do not know pins.
        """
        relay = Party(f"broker relay {self.pin[:10]}", self._pin_secret)
        certificate = certificate_pem(relay, relay, hosts=[host], serial=1, since=VALID_SINCE, until=VALID_UNTIL)
        self._save(CERTIFICATE_FILE, certificate, 0o644)
        return certificate, private_key_pem(self._pin_secret)

    def ticket(self, url: str) -> str:
        """Return the relay ticket for the relay's URL."""
        return encode_relay_ticket(url, self._hubs_secret)

    def save_ticket(self, url: str) -> Path | None:
        """Write the relay ticket to its file, and return the path, or None if that fails."""
        return self._save(TICKET_FILE, f"{self.ticket(url)}\n".encode(), 0o600)

    def _save(self, name: str, content: bytes, mode: int) -> Path | None:
        """Update a file that is derived from the keys. The relay works without it, as on a read-only mount."""
        path = self._directory / name
        try:
            write_atomically(path, content, mode=mode)
        except OSError as error:
            with contextlib.suppress(OSError):
                if path.is_file() and path.read_bytes() == content:
                    return path
            log.warning("%s cannot be written: %s", path, describe_error(error, path))
            return None
        return path
