"""Loads a server's TLS certificate, and reloads it when its files change."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from pathlib import Path
from typing import Final

from broker.errors import ConfigError
from broker.monitoring.certificates import CertificateExpiry
from broker.runtime.files import FileWatcher, read_text

__all__ = ["Certificate", "check_certificate"]

log = logging.getLogger("broker.hub")

CERTIFICATE_POLL_INTERVAL: Final = 1.0
"""Seconds between checks whether the TLS certificate was replaced or expires soon. A new connection also checks the
files."""


class Certificate:
    """A hub's TLS certificate and its key, reloaded when their files change. New connections use the renewed one."""

    context: ssl.SSLContext
    """The context for new connections. A context keeps one certificate for each type of key and cannot forget one, so
    each certificate gets a new context."""

    def __init__(self, cert: Path, key: Path) -> None:
        self.load(cert, key)

    def load(self, cert: Path, key: Path) -> None:
        """Use and watch these files from now on. Raise ConfigError, and change nothing, if they cannot be used."""
        files = FileWatcher(cert, key)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        pem = _load_into(context, cert, key, "web.cert")
        self.context = context
        self.expiry = CertificateExpiry(cert, log)
        self._cert = cert
        self._key = key
        self._files = files
        self.expiry.on_loaded(pem)

    def reload_if_changed(self) -> None:
        if self._files.changed():
            try:
                self.load(self._cert, self._key)
            except ConfigError as error:
                log.error("cannot load the new TLS certificate, still using the previous one: %s", error)

    async def watch(self) -> None:
        """Reload the certificate when it changes, and warn when it is about to expire, until cancelled."""
        while True:
            self.reload_if_changed()
            self.expiry.warn_if_due(time.time())
            await asyncio.sleep(CERTIFICATE_POLL_INTERVAL)


def check_certificate(cert: Path, key: Path, config_key: str = "web.cert") -> None:
    """Raise ConfigError for ``config_key`` unless the files hold a certificate chain and its private key."""
    _load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), cert, key, config_key)


def _load_into(context: ssl.SSLContext, cert: Path, key: Path, config_key: str) -> bytes:
    """Load a certificate and its key into a context, and return the content of the certificate's file."""
    pem = _read(cert, config_key)
    _read(key, config_key)  # OpenSSL reads it again, but its errors name neither the file nor the cause
    try:
        context.load_cert_chain(cert, key, password="")
    except OSError as error:
        problem = f"{cert} and {key} must be a PEM certificate and its key without a password"
        raise ConfigError(f"{problem}: {error.strerror}", key=config_key) from None
    return pem.encode()


def _read(path: Path, config_key: str) -> str:
    try:
        return read_text(path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}", key=config_key) from None
