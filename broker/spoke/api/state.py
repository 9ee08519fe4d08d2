"""The state that the public methods of `Spoke` share."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Any, cast

from broker.errors import Closed
from broker.protocol.groups.messages import Presence
from broker.runtime.clock import Clock
from broker.spoke.calls.operations import Offer
from broker.spoke.calls.server import CallEndedListener
from broker.spoke.handlers.pipeline import Pipeline
from broker.spoke.link.network import Network
from broker.spoke.options import SpokeOptions
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.listeners import TopicListeners

if TYPE_CHECKING:
    from broker.spoke.metrics import MetricsExporter

__all__ = ["SpokeState"]


class SpokeState:
    """The attributes that `Spoke` sets, and the runtime that is built from them for each run."""

    name: str | None
    options: SpokeOptions
    network: Network
    _clock: Clock
    _rng: Random
    _secret: bytes
    _has_generated_key: bool
    _presence: Presence | None
    _offers: dict[str, Offer]
    _middleware: tuple[Any, ...]
    _call_observers: list[CallEndedListener]
    _call_listener: CallEndedListener | None
    _exporter: MetricsExporter | None

    def _build_handlers(self) -> None:
        """Create the parts that run the program's handlers. They outlive each run."""
        self._pipeline = Pipeline(self._middleware)
        subscribe = cast("Any", self).subscribe  # of a sibling class
        self._listeners = TopicListeners(
            self._pipeline, subscribe, lambda: self._runtime.groups, self._clock, self._rng
        )

    def _build_runtime(self) -> None:
        self._pipeline.errors.clear()
        self._runtime = runtime = SpokeRuntime(
            secret=self._secret,
            options=self.options,
            name=lambda: self.name,
            is_keyless=lambda: self._has_generated_key,
            offers=self._offers,
            listeners=self._listeners,
            call_observers=self._call_observers,
            presence=self._presence,
            network=lambda *args: self.network(*args),
            clock=self._clock,
            rng=self._rng,
        )
        self._link, self._calls, self._answers, self._directs = (
            runtime.link,
            runtime.calls,
            runtime.answers,
            runtime.directs,
        )
        self._publisher, self._subscriptions, self._datagrams = (
            runtime.publisher,
            runtime.subscriptions,
            runtime.datagrams,
        )
        self._swarms, self._repairs = runtime.swarms, runtime.repairs
        self._owner = runtime.owner
        if self._exporter is not None:
            self._exporter.follow(runtime)

    def _check_open(self) -> None:
        if self._runtime.closed.is_set():
            raise Closed("the spoke was closed")
