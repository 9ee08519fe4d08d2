"""Watches the connection to the hub, and ends it when protocol/link_health.py says so.

The link then redials with every address and relay that it knows, and calls in flight fail as after any disconnect.
Direct connections between spokes are not watched. The extension itself ends the connection if the hub has restarted at
the same address (gossip_ext/src/endpoint/liveness.rs).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Any

from broker.discovery.resolver import ResolveError, last_answer, resolve
from broker.discovery.routes import NetworkWatch
from broker.errors import TicketError
from broker.protocol.link_health import POLL_INTERVAL, STALLED, Action, Disconnect, LinkHealth, Reading
from broker.protocol.stall import PROBE_PADDING, Progress
from broker.runtime.clock import Alarm
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link

__all__ = ["HealthWatch"]

log = logging.getLogger("broker.spoke")


class HealthWatch(Component):
    """The spoke component that feeds a `LinkHealth` for each QUIC connection to a hub, and carries out its effects.

    Args:
        probe: Sends the hub a request with some padding, and returns a future for its reply, or None if the send queue
            is full.
        on_silent: Called at the start of each silence.
        has_swarm: Returns whether a gossip swarm would go on without the hub.
        has_groups: Returns whether the spoke is in a consumer group.
    """

    def __init__(
        self,
        link: Link,
        probe: Callable[[str], asyncio.Future[Any] | None],
        *,
        on_silent: Callable[[], None],
        has_swarm: Callable[[], bool],
        has_groups: Callable[[], bool],
    ) -> None:
        self._link = link
        self._probe = probe
        self._on_silent = on_silent
        self._has_swarm = has_swarm
        self._has_groups = has_groups
        self._alarm = Alarm(link.clock, lambda: self._poll(link.clock.monotonic()))
        self._health: LinkHealth | None = None
        self._pending: dict[Action, asyncio.Future[Any] | None] = {}
        """The latest lookup, trial and probes, each by the action that started it."""
        self._network: NetworkWatch | None = None
        self._network_is_back = self._network_is_new = False

    @property
    def is_silent(self) -> bool:
        """Whether the connected hub had been silent for ``idle_timeout`` at the last check. Any thread may read it."""
        return (health := self._health) is not None and health.is_silent

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        link = self._link
        if link.endpoint is None or link.conn is None:
            return
        link.endpoint.set_peer_addresses(link.conn, hub.registration.addrs)
        # What the connection was made with, to tell later whether the hub or this machine has moved.
        self._ticket, self._first_address = link.hubs.ticket, self._address()
        self._answers = {}
        if self._ticket:
            self._answers = {host: last_answer(host) for host in link.hubs.nth(0).hosts}
        self._routes = read().routes if (read := link.network_reader()) is not None else frozenset()
        self._health = LinkHealth(link.options.idle_timeout, can_dial=self._ticket is not None)
        self._alarm.set(link.clock.monotonic() + POLL_INTERVAL)

    def on_hub_active(self, packets: int, acks: int) -> None:
        """Handle the end of the connection's rest. The arguments are those of `LinkHealth.wake`."""
        if self._health is not None:
            now = self._link.clock.monotonic()
            self._health.wake(now, packets, acks)
            self._poll(now)

    def on_hub_disconnected(self) -> None:
        self._health = None
        self._alarm.cancel()
        self._stop_seeking()
        for action in list(self._pending):
            self._replace(action, None)

    def close(self) -> None:
        self.on_hub_disconnected()

    def _poll(self, now: float, has_moved: bool | None = None) -> None:
        """Pass `LinkHealth` a reading of the connection, and carry out its effects."""
        link = self._link
        health = self._health
        assert health is not None
        effects = health.poll(now, self._read(has_moved))
        if (due := health.next_poll(now)) is not None:
            self._alarm.set(due)
        elif link.endpoint is not None and link.conn is not None:
            link.endpoint.rest(link.conn)
        for effect in effects:
            match effect:
                case Action.REPORT_SILENCE:
                    self._on_silent()
                case Action.LOOK_UP_HUB:
                    self._replace(effect, asyncio.create_task(self._look_up(), name="broker-lookup"))
                case Action.SEEK_WAY:
                    self._seek_way()
                case Action.STOP_SEEKING:
                    self._stop_seeking()
                case Action.PROBE_WAY | Action.PROBE_STALL:
                    log.debug("the stream to the hub does not advance; sending a probe")
                    self._replace(effect, self._probe(PROBE_PADDING))
                case Disconnect(reason, afresh):
                    if effect is STALLED:
                        log.warning("the connection to the hub has stalled; connecting again")
                    (link.start_afresh if afresh else link.disconnect)(reason)
                    return

    def _read(self, has_moved: bool | None) -> Reading:
        """Take a reading of the connection and of the alternatives to it. A regained route is reported only once."""
        link = self._link
        endpoint = self._link.endpoint
        assert endpoint is not None
        assert link.conn is not None
        has_swarm = self._has_swarm()
        is_awaited = has_swarm or link.hubs.may_have_other_hubs or self._has_groups()
        endpoint.set_awaited([link.conn] if is_awaited else [])
        silence = dict(endpoint.silences()).get(link.conn, 0.0)
        counters = endpoint.progress(link.conn)
        trial = self._pending.get(Action.SEEK_WAY)
        answer = self._pending.get(Action.PROBE_WAY)
        if trial is not None and trial.done() and (error := trial.exception()):
            log.error("the search for another way to the hub has failed", exc_info=error)
            trial = self._pending[Action.SEEK_WAY] = None
        is_back = self._network_is_back
        self._network_is_back = False
        return Reading(
            progress=None if counters is None else Progress(*counters),
            is_direct=(stats := link.stats()) is not None and stats.path == "direct",
            silence=silence,
            direct_bytes=endpoint.counters()["direct_bytes_in"] if silence else 0,
            has_swarm=has_swarm,
            has_other_hubs=link.hubs.may_have_other_hubs,
            is_awaited=is_awaited,
            has_moved=has_moved,
            network_is_back=is_back,
            network_is_new=self._network_is_new,
            answers_elsewhere=trial is not None and trial.done() and trial.result(),
            is_probe_answered=answer is not None and answer.done(),
        )

    def _replace(self, action: Action, work: asyncio.Future[Any] | None) -> None:
        """Make ``work`` the pending work of an action, and cancel its predecessor."""
        if (former := self._pending.get(action)) is not None:
            former.cancel()
        self._pending[action] = work

    def _seek_way(self) -> None:
        link = self._link
        if link.upkeep is None or (read := link.network_reader()) is None:
            return

        def on_change(slept: bool) -> None:
            self._network_is_back = True
            self._network_is_new |= slept or bool(read().routes - self._routes)

        self._network = NetworkWatch(read, link.clock, on_change)
        self._replace(Action.SEEK_WAY, asyncio.create_task(link.upkeep.finds_hub_elsewhere(), name="broker-trial"))

    def _stop_seeking(self) -> None:
        self._replace(Action.SEEK_WAY, None)
        if self._network is not None:
            self._network.stop()
        self._network = None
        self._network_is_back = False
        self._network_is_new = False

    def _address(self) -> str:
        """Return the hub's address on the path in use; empty if QUIC has abandoned all paths."""
        return stats.remote_addr if (stats := self._link.stats()) is not None else ""

    async def _look_up(self) -> None:
        has_moved = await self._has_moved(self._address() or self._first_address)
        self._poll(self._link.clock.monotonic(), has_moved)

    async def _has_moved(self, address: str) -> bool:
        """Return whether the ticket file names another hub, or the file or a host name has dropped ``address``.

        A file that cannot be read and a name that cannot be resolved say nothing.
        """
        if (file := self._link.hubs.ticket_file) is not None and (ticket := self._ticket) is not None:
            with contextlib.suppress(TicketError):
                now = file.read()
                if now.node_id != ticket.node_id or (address in ticket.addrs and address not in now.addrs):
                    return True
        for host, before in self._answers.items():
            with contextlib.suppress(ResolveError):
                if address in before and address not in await resolve(host):
                    return True
        return False
