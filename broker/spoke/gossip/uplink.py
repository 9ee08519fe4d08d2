"""Tells the hub what this spoke's line can send (its *uplink*), so that the hub places it well in gossip swarms.

The extension estimates that from the spoke's traffic (gossip_ext/src/wire/meter.rs), for as long as the spoke runs. If
there has been too little, the hub may ask for *trains*: padding that is sent at once, and timed.
"""

from __future__ import annotations

import math
from typing import Any, Final

from broker.protocol.messages import UplinkMessage
from broker.protocol.wire import UPLINK_REPORTS
from broker.runtime.clock import Alarm
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link

__all__ = ["UplinkReporter"]

FIRST_TRAIN_BYTES: Final = 12_000
"""The size of the first train, which tells a slow line from others."""
SECOND_TRAIN_BYTES: Final = 24_000
"""The size of the second, which tells a fast line from a medium one."""
SLOW_RATE: Final = 400_000
"""The bytes a second below which a line is spared the second train."""
TRAIN_TIME: Final = 0.1
"""Seconds that the first train gets to be acknowledged, in addition to a round trip."""
POLL_INTERVAL: Final = 0.15
"""Seconds between two looks at the estimate while it may change."""
WATCH_TIME: Final = 5.0
"""Seconds for which it may change after the spoke has had something to forward, since that can wait in a queue."""
CHANGE_FACTOR: Final = 1.5
"""The factor by which the estimate must have changed to be reported again."""


class UplinkReporter(Component):
    """Reports the estimate of the spoke's uplink to each hub, and again whenever it has changed."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._clock = link.clock
        self.controls = {UplinkMessage.TYPE: self._on_request}
        self._poll_alarm = Alarm(link.clock, self._poll)
        self._train_alarm = Alarm(link.clock, self._send_second_train)
        self._watch_until = -math.inf
        self._is_wanted = False
        """Whether a hub is connected that reads the reports."""
        self._reported: float | None = None

    def watch(self) -> None:
        """Note that the spoke may be uploading, which can change the estimate."""
        if self._is_wanted:
            now = self._clock.monotonic()
            self._watch_until = now + WATCH_TIME
            self._poll_alarm.set(now + POLL_INTERVAL)

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self._is_wanted = self._link.options.gossip and UPLINK_REPORTS in hub.registration.capabilities
        self._reported = None
        self._report()

    def on_hub_disconnected(self) -> None:
        self.close()

    def close(self) -> None:
        self._is_wanted = False
        self._poll_alarm.cancel()
        self._train_alarm.cancel()

    def _estimate(self) -> float | None:
        endpoint = self._link.endpoint
        return None if endpoint is None else endpoint.uplink()

    def _on_request(self, detail: Any) -> None:
        """Handle ``hub.uplink``: measure the uplink, unless it is known or its traffic is paid for."""
        UplinkMessage.read(detail)
        if not self._is_wanted or self._link.options.metered:
            return
        if self._estimate() is None and (stats := self._link.stats()) is not None:
            self._send_train(FIRST_TRAIN_BYTES)
            self._train_alarm.set(self._clock.monotonic() + stats.rtt + TRAIN_TIME)
        else:
            self._report()

    def _send_second_train(self) -> None:
        if (self._estimate() or 0) >= SLOW_RATE:
            self._send_train(SECOND_TRAIN_BYTES)
        self.watch()

    def _send_train(self, size: int) -> None:
        link = self._link
        if link.endpoint is not None and link.conn is not None:
            link.endpoint.send_train(link.conn, size)

    def _poll(self) -> None:
        self._report()
        if (now := self._clock.monotonic()) < self._watch_until:
            self._poll_alarm.set(now + POLL_INTERVAL)

    def _report(self) -> None:
        if not self._is_wanted or (rate := self._estimate()) is None:
            return
        before = self._reported
        if before is None or not before / CHANGE_FACTOR < rate < before * CHANGE_FACTOR:
            self._reported = rate
            self._link.control(UplinkMessage.TYPE, {"rate": math.ceil(rate)})
