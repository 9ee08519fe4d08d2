"""Writes X.509 certificates and private keys for Ed25519 (RFC 5280, RFC 8410), for relays and for the lab.

It implements just enough for TLS clients to verify host names and addresses, which does not justify a dependency.
"""

from __future__ import annotations

import base64
import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from broker import _gossip_ext as ext

__all__ = ["Party", "certificate_pem", "private_key_pem"]

ED25519: Final = bytes.fromhex("06032b6570")
COMMON_NAME: Final = bytes.fromhex("0603550403")
BASIC_CONSTRAINTS: Final = bytes.fromhex("0603551d13")
KEY_USAGE: Final = bytes.fromhex("0603551d0f")
ALTERNATIVE_NAMES: Final = bytes.fromhex("0603551d11")
SUBJECT_KEY_ID: Final = bytes.fromhex("0603551d0e")
AUTHORITY_KEY_ID: Final = bytes.fromhex("0603551d23")
TRUE: Final = bytes.fromhex("0101ff")
KEY_CERT_SIGN: Final = bytes.fromhex("03020204")
DIGITAL_SIGNATURE: Final = bytes.fromhex("03020780")
SEQUENCE = 0x30
SET = 0x31
OCTETS = 0x04
BITS = 0x03
INTEGER = 0x02
UTF8 = 0x0C
TIME = 0x18
KEY_ID = 0x80
DNS_NAME = 0x82
IP_ADDRESS = 0x87


@dataclass(frozen=True, slots=True)
class Party:
    """The subject or the issuer of a certificate: a common name and a secret key."""

    name: str
    secret: bytes = field(repr=False)


def certificate_pem(
    subject: Party,
    issuer: Party,
    *,
    hosts: Sequence[str] | None,
    serial: int,
    since: datetime,
    until: datetime,
    key_ids: bool = False,
) -> bytes:
    """Return a server's certificate for ``hosts``, or an authority's if that is None. The times are in UTC, and the
    same arguments give the same certificate. ``key_ids`` adds the key identifiers that the ``ssl`` module requires
    since Python 3.13."""
    if hosts is None:
        extensions = [
            _sequence(BASIC_CONSTRAINTS, TRUE, _tlv(OCTETS, _sequence(TRUE))),
            _sequence(KEY_USAGE, TRUE, _tlv(OCTETS, KEY_CERT_SIGN)),
        ]
    else:
        extensions = [
            _sequence(KEY_USAGE, TRUE, _tlv(OCTETS, DIGITAL_SIGNATURE)),
            _sequence(ALTERNATIVE_NAMES, _tlv(OCTETS, _sequence(*map(_alternative_name, hosts)))),
        ]
    if key_ids:
        extensions += [
            _sequence(SUBJECT_KEY_ID, _tlv(OCTETS, _tlv(OCTETS, _public_key(subject)))),
            _sequence(AUTHORITY_KEY_ID, _tlv(OCTETS, _sequence(_tlv(KEY_ID, _public_key(issuer))))),
        ]
    content = _sequence(
        _tlv(0xA0, _integer(2)),  # version 3
        _integer(serial),
        _sequence(ED25519),
        _name(issuer.name),
        _sequence(_time(since), _time(until)),
        _name(subject.name),
        _sequence(_sequence(ED25519), _bits(_public_key(subject))),
        _tlv(0xA3, _sequence(*extensions)),
    )
    return _pem("CERTIFICATE", _sequence(content, _sequence(ED25519), _bits(ext.sign(issuer.secret, content))))


def private_key_pem(secret: bytes) -> bytes:
    """Return a secret key in PKCS #8 format."""
    return _pem("PRIVATE KEY", _sequence(_integer(0), _sequence(ED25519), _tlv(OCTETS, _tlv(OCTETS, secret))))


def _public_key(party: Party) -> bytes:
    return bytes.fromhex(ext.node_id(party.secret))


def _alternative_name(host: str) -> bytes:
    try:
        return _tlv(IP_ADDRESS, ipaddress.ip_address(host).packed)
    except ValueError:
        return _tlv(DNS_NAME, host.encode("ascii"))


def _name(text: str) -> bytes:
    return _sequence(_tlv(SET, _sequence(COMMON_NAME, _tlv(UTF8, text.encode()))))


def _time(when: datetime) -> bytes:
    # X.509 requires UTCTime, with a two-digit year, up to 2049.
    kind, pattern = (0x17, "%y%m%d%H%M%SZ") if when.year < 2050 else (TIME, "%Y%m%d%H%M%SZ")
    return _tlv(kind, when.strftime(pattern).encode())


def _integer(value: int) -> bytes:
    return _tlv(INTEGER, value.to_bytes(value.bit_length() // 8 + 1, "big"))


def _bits(content: bytes) -> bytes:
    return _tlv(BITS, b"\0" + content)


def _sequence(*parts: bytes) -> bytes:
    return _tlv(SEQUENCE, b"".join(parts))


def _tlv(tag: int, content: bytes) -> bytes:
    size = len(content)
    if size < 0x80:
        return bytes([tag, size]) + content
    length = size.to_bytes((size.bit_length() + 7) // 8, "big")
    return bytes([tag, 0x80 | len(length)]) + length + content


def _pem(what: str, der: bytes) -> bytes:
    text = base64.b64encode(der).decode()
    lines = [text[start : start + 64] for start in range(0, len(text), 64)]
    return "\n".join([f"-----BEGIN {what}-----", *lines, f"-----END {what}-----", ""]).encode()
