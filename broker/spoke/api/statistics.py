"""The methods of `Spoke` that export its metrics and counters."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from broker import _gossip_ext as ext
from broker.spoke.api.lifecycle import Lifecycle
from broker.transport import Stats

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


__all__ = ["Statistics"]


class Statistics(Lifecycle):
    def export_metrics(self, registry: CollectorRegistry | None = None) -> None:
        """Add this spoke's Prometheus metrics to a registry of ``prometheus_client``, which the application serves.

        Call it before or after the start; calling it again has no effect. The registry can be scraped from any thread,
        even while the spoke's event loop is blocked. It shows the sum of all spokes that export to it, and keeps the
        counts of closed ones.

        Args:
            registry: The registry. None uses the default one, ``prometheus_client.REGISTRY``.
        Raises:
            TypeError: ``registry`` is not a ``CollectorRegistry``.
            ValueError: The registry has another metric with the name of one of the spoke's, all of which begin with
                ``broker_``.
        """
        from broker.spoke.metrics import MetricsExporter

        def export() -> None:
            if self._exporter is None:
                self._exporter = MetricsExporter(self, self._runtime)
                self._update_call_observers()
            self._exporter.export_to(registry)

        self._owner.call(export)

    def counts(self) -> dict[str, int]:
        """Return this spoke's counters since it started.

        Returns:
            ``connects``: connections made to hubs. ``calls_running``: calls that it is answering now. ``published`` and
            ``received``: events. ``given_up``: published events that were dropped because they exceed the hub's size
            limit. ``datagrams_sent``, ``datagrams_unsent``, ``datagrams_received`` and ``datagrams_bad`` (malformed).
            ``dropped``: unread events that subscriptions discarded under the policy "drop_oldest". ``lost``: other
            events that they missed. ``listener_errors`` and ``group_errors``: failures of event handlers outside and in
            consumer groups.
        """
        losses, log = self._subscriptions.loss_counts(), self._runtime.log
        return {
            "connects": self._link.connects,
            "calls_running": self._answers.running + self._directs.running,
            "published": self._publisher.published,
            "given_up": self._publisher.given_up,
            "received": self._subscriptions.received + self._runtime.groups.received + log.received,
            **self._datagrams.counts(),
            **losses,
            "lost": losses["lost"] + log.lost,
            "listener_errors": self._pipeline.errors["listener"],
            "group_errors": self._pipeline.errors["group"],
        }

    def gossip_counts(self) -> dict[str, int]:
        """Return this spoke's gossip counters.

        Returns:
            The sums of ``Swarm.counters`` over its swarms, and the numbers of ``swarms`` and ``neighbours``.
            ``repairs_wanted``: repair requests that it made. ``repairs_asked`` and ``repairs_answered``: those that it
            received and answered. ``gone``: events published while the hub was disconnected that it can no longer send.
        """
        return {
            **self._swarms.counts(),
            **self._repairs.counts,
            "repairs_wanted": self._subscriptions.repairs,
            "gone": self._publisher.gone,
        }

    def direct_counts(self) -> dict[str, int]:
        """Return this spoke's counters for direct connections.

        Returns:
            ``connections``: direct connections now. ``shortcuts``: automatic direct routes that its calls use now.
            ``asked``, ``answered`` and ``denied``: calls made, answered and denied over direct connections. ``by_hub``:
            calls made through the hub. ``again``: direct calls that it resumed through the hub. ``resumed``: calls that
            their callers resumed here. ``forgotten``: calls that were stopped because nobody resumed them.
            ``refused_...``: rejected grants, by reason. ``cut``: connections that the hub revoked.
        """
        calls, directs = self._calls, self._directs
        own = {"connections": len(directs.neighbours()), "asked": calls.direct_count, "again": calls.resumed_count}
        own["shortcuts"] = len(self._runtime.shortcuts)
        return {**own, "by_hub": calls.started_count - calls.direct_count, **directs.resumer.counts, **directs.counts}

    def verdict_counts(self) -> dict[str, int]:
        """Count the event sequences (one per topic, publisher and epoch) in the open subscriptions by delivery status
        (verdict).

        Returns:
            The number of sequences that are complete, repaired, lost, pending and unknown.
        """
        return self._subscriptions.verdict_counts()

    def carrier(self, topic: str) -> str:
        """Return the delivery mode that a topic's events use to and from this spoke now.

        Args:
            topic: Topic name, without wildcards.
        Returns:
            "stream" (through the hub) or "gossip" (through the topic's swarm).
        """
        return "gossip" if self._swarms.carries(topic) else "stream"

    def on_call_ended(self, listener: Callable[[str, str, float], None]) -> None:
        """Set the function that is called after each call that this spoke has answered, replacing any previous one.

        Args:
            listener: Receives the operation's id, the call's result code, and its duration in seconds.
        """
        self._call_listener = listener
        self._update_call_observers()

    def _update_call_observers(self) -> None:
        observers = (self._exporter.on_call_ended if self._exporter else None, self._call_listener)
        self._call_observers[:] = [one for one in observers if one is not None]

    @property
    def endpoint(self) -> ext.Endpoint | None:
        """The Rust extension's iroh endpoint, for statistics; None before the start, after the close, and
        without iroh."""
        return self._link.endpoint

    def stats(self) -> Stats | None:
        """Return statistics of the connection to the hub, such as round-trip time and bytes; None while
        disconnected."""
        return self._link.stats()
