"""Reports the expiry of a server's TLS certificate as a metric and as a warning in the log."""

from __future__ import annotations

import base64
import logging
import math
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

__all__ = ["CertificateExpiry", "earliest_expiry", "not_after"]

WARNING_PERIOD: Final = 14 * 86_400
"""Seconds before a certificate expires from which the log warns. ACME clients renew a 90-day one 30 days before."""
WARNING_INTERVAL: Final = 86_400
"""Seconds between two warnings about the same certificate."""
PEM_CERTIFICATE: Final = re.compile(rb"-----BEGIN (?:X509 |TRUSTED )?CERTIFICATE-----([^-]*)-----END")
SEQUENCE_TAG = 0x30
UTC_TIME_TAG = 0x17


class CertificateExpiry(Collector):
    """The expiry time of the certificate that a server has loaded from ``path``, with warnings to ``log``."""

    def __init__(self, path: Path, log: logging.Logger) -> None:
        self._path = path
        self._log = log
        self._expires: float | None = None
        self._next_warning = math.inf

    def on_loaded(self, pem: bytes) -> None:
        """Follow the certificate chain that the server uses from now on."""
        try:
            self._expires = earliest_expiry(pem)
            self._next_warning = self._expires - WARNING_PERIOD
        except ValueError as error:  # the TLS library has accepted it, so it stays in use
            self._expires = None
            self._log.warning("cannot tell when the TLS certificate %s expires: %s", self._path, error)

    def warn_if_due(self, now: float) -> None:
        """Log a warning once a day if the certificate expires soon, and an error as soon as it has expired."""
        if self._expires is None or now < self._next_warning:
            return
        when = f"{datetime.fromtimestamp(self._expires, UTC):%Y-%m-%d %H:%M} UTC"
        advice = "replace the file, which is reloaded without a restart"
        if now < self._expires:
            self._next_warning = min(now + WARNING_INTERVAL, self._expires)
            self._log.warning("the TLS certificate %s expires on %s; %s", self._path, when, advice)
        else:
            self._next_warning = now + WARNING_INTERVAL
            self._log.error("the TLS certificate %s expired on %s, so clients refuse it; %s", self._path, when, advice)

    def collect(self) -> Iterator[Metric]:
        if self._expires is not None:
            text = (
                "Unix time at which the TLS certificate in use, or another in its chain, expires. Absent without TLS."
            )
            yield GaugeMetricFamily("broker_certificate_expiry_timestamp_seconds", text, value=self._expires)


def earliest_expiry(pem: bytes) -> float:
    """Return the Unix time at which the first of the certificates in a PEM file expires.

    The standard library has no public function for this, and one field does not justify a dependency.

    Raises:
        ValueError: The file has no certificate, or a malformed one.
    """
    certificates = PEM_CERTIFICATE.findall(pem)
    if not certificates:
        raise ValueError("it has no PEM certificate")
    try:
        return min(not_after(base64.b64decode(text)) for text in certificates)
    except (ValueError, IndexError):
        raise ValueError("it has a certificate that is not valid DER") from None


def not_after(der: bytes) -> float:
    """Return a certificate's ``notAfter`` as Unix time. The layout is in RFC 5280, section 4.1."""
    _, certificate = _elements(der)[0]
    _, signed_part = _elements(certificate)[0]
    _algorithm, _issuer, validity, *_ = (value for tag, value in _elements(signed_part) if tag == SEQUENCE_TAG)
    _, (tag, moment) = _elements(validity)
    if tag == UTC_TIME_TAG:  # its year has two digits
        moment = (b"19" if moment >= b"50" else b"20") + moment
    return datetime.strptime(moment.decode("ascii"), "%Y%m%d%H%M%S%z").timestamp()


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split consecutive DER elements into (tag, content) pairs."""
    found = []
    while der:
        start = 2
        length = der[1]
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[2:start])
        found.append((der[0], der[start : start + length]))
        der = der[start + length :]
    return found
