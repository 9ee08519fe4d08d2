"""Fetches the files that a receiver wants through exchanges, in place of a subscription to their events."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, deque
from collections.abc import Container, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from broker.errors import Closed
from broker.protocol.exchange.messages import (
    MAX_PATCHED_BYTES,
    ContentMessage,
    FollowMessage,
    JoinMessage,
    NeighboursMessage,
    PacketMessage,
)
from broker.protocol.files import Transfer
from broker.protocol.topics.positions import Origin
from broker.protocol.wire import EXCHANGE, CloseCode
from broker.spoke.component import Acceptor, Component, ConnectedHub
from broker.spoke.files.assembly import can_patch
from broker.spoke.files.results import Progress
from broker.spoke.files.share import Owner, Share
from broker.spoke.files.target import Target
from broker.spoke.runtime import SpokeRuntime

__all__ = ["Follower"]

MAX_REMEMBERED: Final = 16
"""The most refusals, and the most files' uploads, that a follower remembers."""

_Key = tuple[Origin, str | None]
"""A transfer's first event and, for its patch, the hash of the base."""


class _Dispatcher(Component):
    """The spoke component that passes messages and connections to the followers. The first of them adds it."""

    def __init__(self, runtime: SpokeRuntime) -> None:
        self._connections = runtime.link.peer_connections
        self.followers, self.shares, self.numbers = dict[str, Follower](), dict[int, Share](), itertools.count()
        self.connected = asyncio.Event()
        shared = {
            one.TYPE: partial(self._on_message, one) for one in (ContentMessage, NeighboursMessage, PacketMessage)
        }
        self.controls = {FollowMessage.TYPE: self._on_follow, **shared}
        runtime.add_first(self)

    def _on_follow(self, detail: Any) -> None:
        message = FollowMessage.read(detail)
        if follower := self.followers.get(message.topic):
            follower.interrupt()
            if not message.is_on:
                follower.use_events()

    def _on_message(self, schema: type[ContentMessage | NeighboursMessage | PacketMessage], detail: Any) -> None:
        message = schema.read(detail)
        if share := self.shares.get(message.number):
            share.on_message(message)

    def admit(self, node_id: str, registration: Mapping[str, Any] | None) -> Acceptor | None:
        if registration is None:  # a direct peer may be a neighbour too
            return self._connections.await_registration if self.shares else None
        if "file" not in registration:
            return None
        for share in self.shares.values():
            if share.name == registration["file"] and node_id in share.neighbours:
                return self._connections.acceptor_for(share.neighbours[node_id])
        return lambda conn, _: self._connections.close(conn, CloseCode.NOT_ADMITTED, "not a neighbour for this file")

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self.connected.set()

    def on_hub_disconnected(self) -> None:
        """End all exchanges, since no ban would be heard of."""
        for follower in list(self.followers.values()):
            follower.stop()

    async def leave(self) -> None:
        self.on_hub_disconnected()
        self.connected.set()


class Follower:
    """Follows one topic for one receiver. While it is not active, the receiver uses events."""

    def __init__(self, runtime: SpokeRuntime, topic: str, target: Target) -> None:
        self._runtime, self._link, self._topic, self._target = runtime, runtime.link, topic, target
        self._uploaded = Counter[str]()
        found = (one for one in runtime.components if isinstance(one, _Dispatcher))
        self._dispatcher = next(found, None) or _Dispatcher(runtime)
        self._wanted = list[Transfer]()
        self._shares = dict[_Key, Share]()
        self._refused = deque[_Key](maxlen=MAX_REMEMBERED)
        self._news, self._must_ask = asyncio.Event(), False
        self._progress: tuple[int, int] | None = None
        self.prefers_events = False

    @property
    def is_active(self) -> bool:
        return self._dispatcher.followers.get(self._topic) is self

    @property
    def coming(self) -> set[str]:
        """The hashes of the files that it fetches, or has fetched and still has."""
        return {share.join.transfer.sha256 for share in self._shares.values() if not self._has_lost(share)}

    def _has_lost(self, share: Share) -> bool:
        return share.state == "whole" and not self._target.has(share.join.transfer)

    async def start(self) -> bool:
        """Wait for a hub, and become active if that is possible. Return whether that has just happened."""
        dispatcher = self._dispatcher
        while not (self._link.up or self._runtime.is_ending):
            dispatcher.connected.clear()
            await dispatcher.connected.wait()
        if self._runtime.is_ending:
            raise Closed("the spoke was closed")
        self._must_ask = False
        if self.prefers_events or self._topic in dispatcher.followers or EXCHANGE not in self._link.hub_capabilities:
            return False
        dispatcher.followers[self._topic] = self
        self._link.send_control_frame(FollowMessage(self._topic, True).frame())
        return True

    def stop(self) -> None:
        if self.is_active:
            self.keep(())
            del self._dispatcher.followers[self._topic]
            self._link.send_control_frame(FollowMessage(self._topic, False).frame())
            self.interrupt()

    def use_events(self) -> None:
        self.prefers_events = True
        self.stop()

    def interrupt(self) -> None:
        """End the current or next `wait`."""
        self._must_ask = True
        self._news.set()

    async def wait(self, progress: Progress | None, patience: float | None) -> None:
        """Return when there is a reason to ask the hub, or after ``patience`` seconds without a piece."""
        while True:
            self._news.clear()
            self.report(progress)
            if self._must_ask:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(patience):
                    await self._news.wait()
            if not self._news.is_set():
                return

    def report(self, progress: Progress | None) -> None:
        """Pass on the latest progress."""
        done, self._progress = self._progress, None
        if done and progress:
            progress(*done)

    def keep(self, hashes: Container[str]) -> None:
        """Leave the exchanges of all other files."""
        self._wanted = [one for one in self._wanted if one.sha256 in hashes]
        for key in [key for key, share in self._shares.items() if share.join.transfer.sha256 not in hashes]:
            self._leave(key)

    def want(self, transfers: list[Transfer]) -> None:
        """Fetch these files, and offer those that are whole to neighbours. Of equal ones, the last counts."""
        self._wanted = list({one.sha256: one for one in transfers}.values()) if self.is_active else []
        options = self._link.options
        uploads = options.gossip and not options.metered
        wanted = {key: one for one in self._wanted for key in self._choose(one, uploads)}
        if any(key in self._refused and not self._target.has(one) for key, one in wanted.items()):
            self.use_events()
            return
        for key, share in list(self._shares.items()):
            if key not in wanted or self._has_lost(share):
                self._leave(key)
        owner = Owner(self._runtime, self._target, self._uploaded, self._on_state, self._on_progress)
        for key in wanted.keys() - self._shares.keys() - set(self._refused):
            number, one = next(self._dispatcher.numbers), wanted[key]
            join = JoinMessage(number, self._topic, one, key[1], uploads, self._target.has(one))
            self._shares[key] = self._dispatcher.shares[number] = Share(owner, join)
        for sha256 in list(self._uploaded)[:-MAX_REMEMBERED]:
            del self._uploaded[sha256]

    def _choose(self, one: Transfer, uploads: bool) -> list[_Key]:
        """Return the exchanges to be in for a file: that of its patch, that of the whole file, or both."""
        origin, target = one.origin(one.first), self._target
        whole, patch = (origin, None), (origin, target.sha256)
        if target.has(one):
            joined = [key for key, share in self._shares.items() if key[0] == origin and share.name]
            return [*joined, whole] if uploads else joined
        is_half_done = 2 * target.parts.get(one.sha256, 0) > one.size
        is_too_large = max(one.size, target.size) > MAX_PATCHED_BYTES
        if not target.sha256 or one.count == 1 or is_too_large or is_half_done or patch in self._refused:
            return [whole]
        if patch not in self._shares and not can_patch(target, one):
            self._refused.append(patch)
            return [whole]
        is_unlikely = patch in self._shares and self._shares[patch].state == "unlikely"
        return [patch, whole] if is_unlikely and not self._link.options.metered else [patch]

    def _leave(self, key: _Key) -> None:
        self._dispatcher.shares.pop(self._shares.pop(key).join.number).leave()

    def _on_state(self, share: Share) -> None:
        key = share.join.transfer.origin(share.join.transfer.first), share.join.base
        if share.state == "refused":
            self._refused.append(key)
        if share.state in ("refused", "vanished"):
            self._leave(key)
        if share.state in ("whole", "vanished") or (share.state == "refused" and not share.join.base):
            self.interrupt()
        else:
            self.want(self._wanted)

    def _on_progress(self, done: int, size: int) -> None:
        self._progress = done, size
        self._news.set()
