"""Runs a relay: its configuration, allow list, certificate, metrics and HTTP port.

The extension does the relaying (``Relay`` in _gossip_ext.pyi). This module polls the allow file and the certificate, so
that changes take effect without a restart.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Annotated, Final, NoReturn, Self

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector
from pydantic import Field, ValidationInfo, field_validator

from broker import _gossip_ext as ext
from broker.config import Table, split_address
from broker.config.paths import ConfigPath, KeyPath
from broker.config.quantities import Duration, bounded
from broker.config.values import HttpAddress, LogFormat, LogLevel, NodeId, UdpAddress, join_address
from broker.errors import ConfigError, EndpointFailed
from broker.http_server.certificate import check_certificate
from broker.http_server.server import serve_http
from broker.monitoring.certificates import CertificateExpiry
from broker.monitoring.extension import DIRECTIONS, labelled_counter
from broker.monitoring.process import process_families
from broker.monitoring.reloads import Reloader
from broker.protocol.address import NODE_ID
from broker.relay.keys import RelayKeys
from broker.relay.refusals import RefusalLog
from broker.runtime.files import FileWatcher, read_text
from broker.runtime.loop import run_network
from broker.runtime.off_loop import close_and_wait, finish_in_thread
from broker.runtime.tasks import in_background
from broker.version import VERSION

__all__ = ["RELAY_PREFIX", "RelayCollector", "RelayConfig", "RelayServer", "check_files"]

log = logging.getLogger("broker.relay")

RELAY_PREFIX: Final = "BROKER_RELAY_"
"""The prefix of the environment variables that set the keys of RelayConfig."""
FILE_POLL_INTERVAL: Final = 1.0
"""Seconds between checks of the relay's file of allowed NodeIds and its certificate files for changes."""
REFUSAL_POLL_INTERVAL: Final = 0.5
"""Seconds between checks for refused connections to log."""
FAILURE_POLL_INTERVAL: Final = 0.5
"""Seconds between checks whether the relay has failed. It has no inbox through which to tell Python."""
HTTPS_PORT: Final = 443
ADMISSION_KEYS: Final = ("open", "allow", "allow_file")
CERTIFICATE_KEYS: Final = ("tls_cert", "tls_key")


GAUGES: Final = {
    "clients": "NodeIds that are connected to the relay.",
    "connections": "Open client connections of the relay.",
}
COUNTERS: Final = {
    "accepted": "Connections that the relay admitted.",
    "refused": "Connections that the relay refused because their NodeId is not admitted.",
    "turned_away": "Connections that were closed because the relay had no time for their handshakes.",
    "cut": "NodeIds that were disconnected because they are no longer admitted.",
    # iroh does not count packets dropped because 512 are already queued for the receiver. Those are the remaining
    # difference between packets in and packets out.
    "packets_dropped": "Packets dropped because their receiver was not connected.",
}


class RelayConfig(Table):
    """The configuration of a relay server."""

    bind: UdpAddress = "127.0.0.1:3340"
    """Address to listen on, as ``ip:port``: TCP for HTTPS, and UDP for QUIC address discovery (UDP 7842 if the port is
    443). ``0.0.0.0`` is every IPv4 address, and ``[::]`` every address of both IP families."""
    data: ConfigPath | None = None
    """Directory in which the relay makes and keeps its own keys. The relay then has a relay ticket, which admits hubs.
    Without ``tls_cert`` it serves TLS with its own key, and its URL pins that key."""
    tls_cert: ConfigPath | None = None
    """PEM file with the relay's certificate chain, reloaded when it changes. Without it and without ``data``, the
    relay serves plain HTTP, which is only suitable for tests."""
    tls_key: Annotated[KeyPath | None, Field(validate_default=True)] = None
    """PEM file with the private key of ``tls_cert``, reloaded when it changes. Required with ``tls_cert``."""
    http: HttpAddress = "127.0.0.1:9465"
    """Address of the HTTP server for metrics and health checks. ``""`` or ``"off"`` disables it."""
    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9.:\[\]-]{1,253}$")] | None = None
    """Host name or address in the URL that the relay reports. The default is the address of ``bind``, or this machine's
    host name if ``bind`` is a wildcard address."""
    open: bool = False
    """Whether every NodeId may use the relay. Otherwise only those in ``allow`` and ``allow_file`` may, hubs that have
    the relay ticket, and those for which any of these vouch."""
    allow: tuple[NodeId, ...] = ()
    """NodeIds that may use the relay, in addition to those in ``allow_file``."""
    allow_file: ConfigPath | None = None
    """File of NodeIds that may use the relay, one per line; ``#`` starts a comment. It is reloaded when it changes, and
    removed NodeIds are disconnected."""
    drain_timeout: Duration = bounded(10.0, gt=0, le=3_600)
    """Maximum seconds to wait for connections to close when the relay stops."""
    log_level: LogLevel = "info"
    """Lowest severity of the messages that are logged."""
    log_format: LogFormat = "text"
    """Format of the log: human-readable text, or one JSON object per line."""

    @field_validator("tls_key")
    @classmethod
    def _require_cert_and_key(cls, value: Path | None, info: ValidationInfo) -> Path | None:
        if (value is None) != (info.data.get("tls_cert") is None):
            raise ValueError("tls_cert and tls_key must be given together")
        return value


class RelayServer:
    """A relay server, which runs for the duration of its ``async with`` block."""

    def __init__(self, config: RelayConfig | None = None) -> None:
        self.config = config or RelayConfig()
        self.http_address: str | None = None
        self.ticket_file: Path | None = None
        """The file in the data directory that contains `ticket`, or None if there is none."""
        self.draining = False
        self._keys: RelayKeys | None = None
        self._stack = AsyncExitStack()
        self._relay: ext.Relay | None = None
        self._failed = asyncio.Event()
        self._certificate = _CertificateFiles(self.config)
        self._allow_list = _AllowList(self.config)
        self._reloader = Reloader(self.config, self._apply, log)

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    @property
    def url(self) -> str:
        """The URL at which hubs and spokes reach this relay. It pins the relay's key if the relay serves its own
        certificate. It is public, and admits nobody."""
        _, port = split_address(self.relay.address())
        address = join_address(_host_of(self.config), port)
        if self.config.tls_cert is None and self._keys is None:
            return f"http://{address}"
        pin = f"{self._keys.pin}@" if self._keys is not None and self.config.tls_cert is None else ""
        return f"https://{pin}{address.removesuffix(f':{HTTPS_PORT}')}"

    @property
    def ticket(self) -> str | None:
        """The relay ticket, or None without a data directory. A hub that has it in its ``relays`` finds this relay and
        is admitted, so keep it secret."""
        return None if self._keys is None else self._keys.ticket(self.url)

    @property
    def relay(self) -> ext.Relay:
        """The running relay server object of the Rust extension. Raises RuntimeError before the server has started."""
        if self._relay is None:
            raise RuntimeError("the relay has not started; use it as `async with RelayServer(config) as relay:`")
        return self._relay

    async def serve_forever(self) -> NoReturn:
        """Wait for as long as the relay works.

        Raises:
            EndpointFailed: The relay has failed. Leave the ``async with`` block, and start a new one.
        """
        await self._failed.wait()
        raise EndpointFailed(f"{self._failure()}\nstart the relay again, and please report this as a bug")

    async def _watch_for_failure(self) -> None:
        while (failure := self._failure()) is None:  # noqa: ASYNC110 - see FAILURE_POLL_INTERVAL
            await asyncio.sleep(FAILURE_POLL_INTERVAL)
        log.error("%s", failure)
        self._failed.set()

    def _failure(self) -> str | None:
        reason = self.relay.failure()
        return None if reason is None else f"the relay has failed: {reason}"

    def reload(self, config: RelayConfig | Callable[[], RelayConfig]) -> list[str]:
        """Apply the admission and the TLS certificate of a new config, completely or not at all.

        Clients that are no longer admitted are disconnected. Setting or removing ``tls_cert`` needs a restart.

        Args:
            config: The whole new config, or a function that loads it. A failure of that function is also logged, and
                shown in the metrics.
        Returns:
            The keys that have changed, but take effect only after a restart.
        Raises:
            ConfigError: The config, or a file that it names, cannot be used.
            RuntimeError: The relay has not started.
        """
        _ = self.relay
        return self._reloader.reload(
            config, lambda new: ADMISSION_KEYS + (CERTIFICATE_KEYS if new.tls_cert and self.config.tls_cert else ())
        )

    def _apply(self, config: RelayConfig) -> None:
        certificate = _CertificateFiles(config)
        allow_list = _AllowList(config)
        allow = allow_list.read()
        certificate.install(self.relay)  # the last step that can fail
        self.config = config
        self._certificate = certificate
        self._allow_list = allow_list
        if cut := self.relay.admit(open=config.open, allow=allow):
            log.info("%d NodeIds are no longer admitted, and were disconnected", cut)

    async def _start(self) -> None:
        config = self.config
        run_network(asyncio.get_running_loop())
        keys = self._keys = None if config.data is None else await finish_in_thread(RelayKeys, config.data)
        self._relay = await _start_relay(config, keys, self._certificate, self._allow_list)
        self._stack.push_async_callback(close_and_wait, self._relay, config.drain_timeout)
        if keys is not None:
            self.ticket_file = await finish_in_thread(keys.save_ticket, self.url)
        _warn_of_mistakes(config)
        registry = CollectorRegistry()
        registry.register(RelayCollector(self._relay, lambda: self._certificate.expiry))
        registry.register(self._reloader)
        ProcessCollector(registry=registry)
        await self._stack.enter_async_context(in_background(self._reload_changed_files(), "broker-relay-files"))
        await self._stack.enter_async_context(in_background(self._log_refusals(), "broker-relay-refusals"))
        await self._stack.enter_async_context(in_background(self._watch_for_failure(), "broker-relay-failure"))
        if config.http:
            self.http_address = await self._stack.enter_async_context(
                serve_http(
                    config.http,
                    registry=registry,
                    failure=self._failure,
                    not_ready=self._not_ready_reason,
                    status=self._status_page,
                )
            )

    async def _reload_changed_files(self) -> None:
        while True:
            if self._certificate.expiry is not None:
                self._certificate.expiry.warn_if_due(time.time())
            await asyncio.sleep(FILE_POLL_INTERVAL)
            certificate = self._certificate
            allow_list = self._allow_list
            try:
                if allow_list.changed():
                    cut = self.relay.admit(open=self.config.open, allow=allow_list.read())
                    path = self.config.allow_file
                    log.info("reloaded %s: %d NodeIds are admitted, %d were disconnected", path, allow_list.count, cut)
                if certificate.changed():
                    certificate.install(self.relay)
                    log.info("reloaded the TLS certificate")
            except ConfigError as error:
                log.error("reload failed, so the previous allow list or certificate stays in use: %s", error)

    async def _log_refusals(self) -> None:
        refusal_log = RefusalLog()
        while True:
            await asyncio.sleep(REFUSAL_POLL_INTERVAL)
            total = self.relay.counters()["refused"]  # read first, so that it has none that the next poll reports
            refusal_log.update(time.monotonic(), self.relay.refusals(), total)

    def _not_ready_reason(self) -> str | None:
        return "draining" if self.draining else None

    def _status_page(self) -> str:
        counters = self.relay.counters()
        return f"broker relay {VERSION}\n{self.url}\nclients {counters['clients']}\n\n/metrics /healthz /readyz\n"


def _host_of(config: RelayConfig) -> str:
    """Return the host name or address in the relay's URL, without brackets."""
    if config.name is not None:
        return config.name.strip("[]")
    host, _ = split_address(config.bind)
    return socket.gethostname() if host in ("0.0.0.0", "::") else host


def _warn_of_mistakes(config: RelayConfig) -> None:
    """Log the settings with which the relay runs but is of little use."""
    if config.tls_cert is None and config.data is None:
        log.warning(
            "NO TLS: use this relay only for tests. Eavesdroppers can see which NodeIds communicate, and endpoints "
            "behind NAT cannot learn their public address, so they stay relayed. Set --data DIR, or --tls-cert and "
            "--tls-key"
        )
    elif ":" in (host := _host_of(config)):
        log.warning(
            "iroh cannot use TLS with the IPv6 address %s in a relay's URL; give --name a host name or an IPv4 "
            "address, without a port",
            host,
        )
    elif config.name is None and "." not in host and host != split_address(config.bind)[0]:
        log.warning(
            "the relay's URL names this machine as %r, which other networks cannot resolve; give its public address or "
            "DNS name as --name",
            host,
        )
    if not (config.open or config.allow or config.allow_file or config.data):
        log.warning("nobody is admitted yet: pass --data DIR, --allow NODE_ID, --allow-file FILE or --open")


async def _start_relay(
    config: RelayConfig, keys: RelayKeys | None, certificate: _CertificateFiles, allow_list: _AllowList
) -> ext.Relay:
    """Start the Rust extension's relay server. Raises ConfigError, naming the file, if the certificate or key is
    invalid."""
    allow = allow_list.read()
    cert: bytes | None
    key: bytes | None
    if keys is not None and config.tls_cert is None:
        cert, key = await finish_in_thread(keys.certify, _host_of(config))
    else:
        cert, key = certificate.read()
    hub_key = None if keys is None else keys.hub_key
    with certificate.naming_files():
        relay = ext.Relay.start(
            bind=config.bind, tls_cert=cert, tls_key=key, open=config.open, allow=allow, hub_key=hub_key
        )
    certificate.on_loaded(cert)
    return relay


def check_files(config: RelayConfig) -> None:
    """Read the allow file and the certificate that a relay's config names. Raises ConfigError if one is unusable."""
    _AllowList(config).read()
    if config.tls_cert is not None and config.tls_key is not None:
        check_certificate(config.tls_cert, config.tls_key, "tls_cert")


class _CertificateFiles(FileWatcher):
    """The relay's certificate and key files, watched for changes."""

    def __init__(self, config: RelayConfig) -> None:
        super().__init__(config.tls_cert, config.tls_key)
        self._cert, self._key = config.tls_cert, config.tls_key
        self.expiry = None if config.tls_cert is None else CertificateExpiry(config.tls_cert, log)

    def install(self, relay: ext.Relay) -> None:
        """Read the files, if there are any, and make the relay use them. Raises ConfigError and keeps the old ones."""
        cert, key = self.read()
        if cert is not None and key is not None:
            with self.naming_files():
                relay.certify(cert, key)
            self.on_loaded(cert)

    @contextmanager
    def naming_files(self) -> Iterator[None]:
        """Turn the extension's refusal of the certificate or key into a ConfigError that names the file."""
        try:
            yield
        except ValueError as error:
            name, colon, text = str(error).partition(": ")
            if name not in CERTIFICATE_KEYS or not colon:
                raise
            raise ConfigError(f"{self._cert if name == 'tls_cert' else self._key}: {text}", key=name) from None

    def on_loaded(self, cert: bytes | None) -> None:
        """Record that the relay has accepted a certificate that `read` returned."""
        if self.expiry is not None and cert is not None:
            self.expiry.on_loaded(cert)

    def read(self) -> tuple[bytes, bytes] | tuple[None, None]:
        """Return the contents of the certificate and key files, or ``(None, None)`` if TLS is not configured."""
        if self._cert is None or self._key is None:
            return None, None
        return _read_file(self._cert, "tls_cert").encode(), _read_file(self._key, "tls_key").encode()


class _AllowList(FileWatcher):
    """The NodeIds that may use the relay: those in the configuration, plus those in the watched allow file."""

    def __init__(self, config: RelayConfig) -> None:
        super().__init__(config.allow_file)
        self._file = config.allow_file
        self._allow = config.allow
        self.count = 0
        """The number of distinct NodeIds that were allowed to use the relay when the list was last read."""

    def read(self) -> list[str]:
        """Return all NodeIds that may use the relay, from the config and the allow file. Raises ConfigError, with the
        line number, for an invalid line of the file."""
        found = list(self._allow)
        if self._file is not None:
            lines = _read_file(self._file, "allow_file").splitlines()
            found += [node_id for node_id in map(self._parse_line, range(1, len(lines) + 1), lines) if node_id]
        self.count = len(set(found))
        return found

    def _parse_line(self, number: int, line: str) -> str:
        text = line.partition("#")[0].strip()
        if text and not (NODE_ID.fullmatch(text) and ext.is_node_id(text.lower())):
            message = f"{text[:80]!r} is not a NodeId: it must be 64 hex digits that are a valid public key"
            raise ConfigError(message, key="allow_file", line=number, file=str(self._file))
        return text.lower()


def _read_file(path: Path, key: str) -> str:
    try:
        return read_text(path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}", key=key) from None


class RelayCollector(Collector):
    """A Prometheus collector that reads the relay's counters at each scrape."""

    def __init__(self, relay: ext.Relay, expiry: Callable[[], CertificateExpiry | None] = lambda: None) -> None:
        self._relay = relay
        self._expiry = expiry

    def collect(self) -> Iterator[Metric]:
        counters = self._relay.counters()
        yield from process_families(VERSION)
        if (expiry := self._expiry()) is not None:
            yield from expiry.collect()
        for name, text in GAUGES.items():
            yield GaugeMetricFamily(f"broker_relay_server_{name}", text, value=counters[name])
        for name, text in COUNTERS.items():
            yield CounterMetricFamily(f"broker_relay_server_{name}", text, value=counters[name])
        for name in ("bytes", "packets"):
            text = f"{name.title()} that the relay received (in) and sent (out)."
            values = {direction: counters[f"{name}_{direction}"] for direction in DIRECTIONS}
            yield labelled_counter(f"relay_server_{name}", text, "direction", values)
