"""The keys that a relay makes for itself and keeps in its data directory, and the certificate for the pinned one."""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import logging
from pathlib import Path
from typing import Final

from broker import _gossip_ext as ext
from broker.errors import ConfigError
from broker.protocol.relay_ticket import encode_relay_ticket
from broker.runtime.files import describe_error, write_atomically
from broker.runtime.identity import load_or_create

__all__ = ["RelayKeys"]

log = logging.getLogger("broker.relay")

PIN_KEY_FILE: Final = "pin.key"
HUBS_KEY_FILE: Final = "hubs.key"
CERTIFICATE_FILE: Final = "pinned.pem"
TICKET_FILE: Final = "relay.ticket"

INTEGER, BIT_STRING, OCTET_STRING, OID, UTF8_STRING = 0x02, 0x03, 0x04, 0x06, 0x0C
UTC_TIME, GENERALIZED_TIME, SEQUENCE, SET = 0x17, 0x18, 0x30, 0x31
VERSION_FIELD, EXTENSIONS_FIELD, DNS_NAME, IP_ADDRESS = 0xA0, 0xA3, 0x82, 0x87
ED25519, COMMON_NAME, ALTERNATIVE_NAME = b"\x2b\x65\x70", b"\x55\x04\x03", b"\x55\x1d\x11"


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
        self._pin_secret = load_or_create(directory / PIN_KEY_FILE)
        self._hubs_secret = load_or_create(directory / HUBS_KEY_FILE)
        self.pin = ext.node_id(self._pin_secret)
        """The public key of the relay's own certificate."""
        self.hub_key = ext.node_id(self._hubs_secret)
        """The public key with which the holders of the relay ticket prove that they have it."""

    def certify(self, host: str) -> tuple[bytes, bytes]:
        """Return a self-signed certificate for the pinned key and its private key, both as PEM.

        The certificate is also saved, for programs that need it as ``relay_ca`` because they do not know pins.
        """
        certificate = _pem("CERTIFICATE", _self_signed(self._pin_secret, host))
        self._save(CERTIFICATE_FILE, certificate, 0o644)
        return certificate, _pem("PRIVATE KEY", _pkcs8(self._pin_secret))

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


def _self_signed(secret: bytes, host: str) -> bytes:
    """Return an X.509 certificate (RFC 5280, RFC 8410) for an Ed25519 key and a host, valid from 1970 without an end.

    The same arguments give the same certificate. One fixed layout does not justify a dependency.
    """
    public = bytes.fromhex(ext.node_id(secret))
    algorithm = _der(SEQUENCE, _der(OID, ED25519))
    label = _der(UTF8_STRING, f"broker relay {public[:8].hex()}".encode())
    name = _der(SEQUENCE, _der(SET, _der(SEQUENCE, _der(OID, COMMON_NAME), label)))
    try:
        alternative = _der(IP_ADDRESS, ipaddress.ip_address(host).packed)
    except ValueError:
        alternative = _der(DNS_NAME, host.encode())
    extension = _der(SEQUENCE, _der(OID, ALTERNATIVE_NAME), _der(OCTET_STRING, _der(SEQUENCE, alternative)))
    signed = _der(
        SEQUENCE,
        _der(VERSION_FIELD, _der(INTEGER, b"\x02")),
        _der(INTEGER, b"\x01"),  # the serial number
        algorithm,
        name,  # the issuer
        _der(SEQUENCE, _der(UTC_TIME, b"700101000000Z"), _der(GENERALIZED_TIME, b"99991231235959Z")),
        name,  # the subject
        _der(SEQUENCE, algorithm, _der(BIT_STRING, b"\0", public)),
        _der(EXTENSIONS_FIELD, _der(SEQUENCE, extension)),
    )
    return _der(SEQUENCE, signed, algorithm, _der(BIT_STRING, b"\0", ext.sign(secret, signed)))


def _pkcs8(secret: bytes) -> bytes:
    key = _der(OCTET_STRING, _der(OCTET_STRING, secret))
    return _der(SEQUENCE, _der(INTEGER, b"\0"), _der(SEQUENCE, _der(OID, ED25519)), key)


def _der(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    if len(content) < 0x80:
        return bytes([tag, len(content)]) + content
    length = len(content).to_bytes((len(content).bit_length() + 7) // 8)
    return bytes([tag, 0x80 | len(length)]) + length + content


def _pem(label: str, der: bytes) -> bytes:
    text = base64.b64encode(der).decode()
    lines = [text[start : start + 64] for start in range(0, len(text), 64)]
    return "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----", ""]).encode()
