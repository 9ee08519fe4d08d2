"""`MemoryHub`: a real hub's router on an in-memory network, which knows the spokes that have connected to it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from random import SystemRandom
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.errors import ConfigError
from broker.hub.cluster_state import Cluster
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.wiring import HubRouter
from broker.protocol.access.policy import ADMIN, FULL
from broker.protocol.ticket import Ticket
from broker.runtime.clock import SystemClock, Timer
from broker.runtime.cpython import running_loop
from broker.runtime.ffi import Handler, SwarmHandler
from broker.spoke.link.network import IN_MEMORY_HUBS, IN_MEMORY_PREFIX, BoundTransport
from broker.spoke.options import SpokeOptions, transport_frame_limit
from broker.transport.base import ConnectionLimits
from broker.transport.memory import MemoryNetwork, MemoryTransport

if TYPE_CHECKING:
    from broker.spoke.link.link import Link
    from broker.spoke.runtime import SpokeRuntime

__all__ = ["CLIENT_NAME", "Member", "MemoryHub"]

CLIENT_NAME: Final = "test"
"""The spoke name of the client that `in_memory` yields."""

USED_KEYS: Final = ("name", "access", "topics", "groups", "limits", "calls")
"""The top-level config keys that an in-memory hub uses. The others concern files, sockets and admission."""


class CountingClock(SystemClock):
    """A clock that belongs to the event loop in which it is created, and counts the callbacks of `call_soon`.

    The callbacks run in the context in which the clock was created, so that a sender's context variables do not reach
    the receiver, as over a real network.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._pending: set[_Callback] = set()
        self.finished = 0
        """The number of callbacks that have run."""

    @property
    def has_pending(self) -> bool:
        """Whether a callback is scheduled or running."""
        return bool(self._pending)

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer:
        """Schedule ``action`` on the clock's loop, from any thread. It is dropped if that loop is closed."""
        callback = _Callback(self._pending)
        is_local = running_loop() is self.loop
        with suppress(RuntimeError):
            schedule = self.loop.call_soon if is_local else self.loop.call_soon_threadsafe
            schedule(self._run, callback, action, args, context=self._context)
        return callback

    def _run(self, callback: _Callback, action: Callable[..., object], args: tuple[Any, ...]) -> None:
        try:
            if callback in self._pending:
                action(*args)
        finally:
            self.finished += 1
            self._pending.discard(callback)


class _Callback:
    """A scheduled callback, which is a member of ``pending`` until it has run or is cancelled."""

    def __init__(self, pending: set[_Callback]) -> None:
        self._pending = pending
        pending.add(self)

    def cancel(self) -> None:
        self._pending.discard(self)


class LoopTransport(MemoryTransport):
    """A memory transport that receives on the event loop in which it is created, whichever thread sends to it."""

    clock: CountingClock

    def __init__(self, network: MemoryNetwork, node_id: str, bounds: ConnectionLimits) -> None:
        super().__init__(network, node_id, bounds)
        self.clock = CountingClock()

    def deliver(self, receive: Callable[..., None], *args: Any) -> None:
        self.clock.call_soon(receive, *args)


class Member(NamedTuple):
    """A spoke that has a transport to an in-memory hub."""

    name: str
    runtime: SpokeRuntime
    transport: LoopTransport


class _NoEndpoint(NamedTuple):
    """Stands in for the iroh endpoint of an in-memory hub, which has no addresses."""

    node_id: str

    def addrs(self) -> list[str]:
        return []

    def relay_urls(self) -> list[str]:
        return []

    def set_peer_addresses(self, conn: int, addrs: object) -> None:
        pass

    def read_uploads(self, conn: int) -> None:
        pass


class MemoryHub:
    """A hub in the running event loop, to which the spokes of any thread of this process can connect.

    Args:
        config: The hub's settings, of which `USED_KEYS` apply.
        scopes: The scope names of spokes, by spoke name.
        on_error: Called, in the spoke's thread, with a spoke's name and each exception of its handlers.
    Raises:
        ConfigError: ``scopes`` names a scope that the config does not define.
    """

    def __init__(
        self,
        config: HubConfig | Mapping[str, Any] | None,
        scopes: Mapping[str, Sequence[str]],
        on_error: Callable[[str, BaseException], None],
    ) -> None:
        self._config = _usable_config(config)
        self._on_error = on_error
        _check_scopes(scopes, self._config)
        self._scopes = {CLIENT_NAME: (ADMIN,), **scopes} if self._config.access.scopes else scopes
        rng = SystemRandom()
        limits = self._config.limits
        node_id = (IN_MEMORY_PREFIX + rng.randbytes(32).hex())[:64]
        self.ticket = Ticket(node_id).encode()
        self.members: dict[LoopTransport, Member] = {}
        """The spokes that have an open transport. Their threads change it, so iterate over a copy."""
        self._network = MemoryNetwork()
        bounds = ConnectionLimits(limits.max_frame_bytes, limits.calls_queue_bytes, limits.topics_queue_bytes)
        self.transport = self._network.transports[node_id] = LoopTransport(self._network, node_id, bounds)
        self.router = HubRouter(
            self._config,
            self.transport,
            cast("ext.Endpoint", _NoEndpoint(node_id)),
            HubMetrics(),
            Cluster.load(None, node_id, rng),
            clock=self.transport.clock,
            rng=rng,
            sign=partial(ext.sign, ext.generate_secret()),
            ticket=lambda secret: Ticket(node_id, secret=secret),
        )

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Accept spokes for the duration of a ``with`` block."""
        address = os.getpid(), self.transport.node_id
        with ExitStack() as stack:
            stack.callback(self.transport.close)
            stack.callback(self.router.stop)
            stack.callback(self.transport.attach(self.router))
            IN_MEMORY_HUBS[address] = self.bind
            stack.callback(IN_MEMORY_HUBS.pop, address)
            yield

    def bind(
        self, secret: bytes, options: SpokeOptions, _ticket: Ticket | None, handler: Handler, _swarms: SwarmHandler
    ) -> BoundTransport:
        """Open a spoke's transport to this hub, in the spoke's thread. This is a `Network`."""
        runtime = cast("SpokeRuntime", cast("Link", handler)._listener)
        transport = LoopTransport(self._network, ext.node_id(secret), ConnectionLimits(transport_frame_limit(options)))
        name = runtime.registration().get("name") or ""
        if name in self._scopes:
            self.transport.deliver(self._assign_scopes, transport.node_id, tuple(self._scopes[name]))
        member = self.members[transport] = Member(name or transport.node_id[:10], runtime, transport)
        pipeline = runtime.listeners.pipeline
        previous = pipeline.on_error
        pipeline.on_error = partial(self._on_error, member.name)

        def close(_timeout: float) -> None:
            transport.close()
            if self.members.pop(transport, None) is not None:
                pipeline.on_error = previous

        return BoundTransport(transport, transport.attach(handler), close)

    def _assign_scopes(self, node_id: str, scopes: tuple[str, ...]) -> None:
        access = self._config.access
        admitted = self._config.admission
        named = tuple(scope for scope in scopes if scope != ADMIN)
        access = access.model_copy(update={"nodes": {**access.nodes, node_id: named}})
        if ADMIN in scopes:
            admitted = admitted.model_copy(update={"admins": (*admitted.admins, node_id)})
        self._config = self._config.model_copy(update={"access": access, "admission": admitted})
        admission = self.router.admission
        admission.use_rules(admission.check_rules(self._config))


def _usable_config(config: HubConfig | Mapping[str, Any] | None) -> HubConfig:
    """Return the part of ``config`` that applies to an in-memory hub, which is open and delivers by stream."""
    given = config if isinstance(config, HubConfig) else HubConfig.model_validate(config or {})
    used = {key: getattr(given, key) for key in USED_KEYS}
    used["topics"] = given.topics.model_copy(update={"carrier": "auto", "carriers": {}})
    used["store"] = {"engine": "memory"}  # or outboxes would keep their events
    return HubConfig.model_validate({**used, "open": True, "http": "", "gossip": {"enabled": False}})


def _check_scopes(scopes: Mapping[str, Sequence[str]], config: HubConfig) -> None:
    for spoke, names in scopes.items():
        if isinstance(names, str):
            raise ConfigError(f"the scopes of {spoke!r} must be a list, such as [{names!r}]", key="scopes")
        if unknown := set(names).difference(config.access.scopes, [ADMIN, FULL]):
            defined = ", ".join(config.access.scopes) or "none"
            raise ConfigError(
                f"{spoke!r} has the scope {min(unknown)!r}, which is not in the config's access.scopes ({defined})",
                key="scopes",
            )
