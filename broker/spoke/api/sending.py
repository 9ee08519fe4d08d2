"""The steps that the methods of `Spoke` take before they send an event or a call."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from broker.spoke.api.state import SpokeState
from broker.spoke.outgoing import OutgoingKind, sending

__all__ = ["Sending"]

log = logging.getLogger("broker.spoke")


class Sending(SpokeState):
    _warned: frozenset[str] = frozenset()
    """The format strings of the warnings that `_warn_once` has logged."""

    @contextmanager
    def _sending(self, kind: OutgoingKind, name: str, given: dict[str, str]) -> Iterator[dict[str, str]]:
        """Run the middleware's ``outgoing`` hooks around an event or call, and yield the headers to send.

        If the hub cannot carry headers and only the middleware has set some, they are dropped with a warning, so that
        tracing does not stop the program until the hub is upgraded.
        """
        with sending(self._middleware, kind, name, given) as headers:
            # A hub that acknowledges events forwards their metadata unchanged.
            carried = self._publisher.hub_acknowledges if kind == "publish" else self._calls.hub_carries_headers
            if carried or given or not headers:
                yield headers
                return
            what = "events" if kind == "publish" else "calls"
            self._warn_once(
                f"this hub cannot carry the headers of {what}, so those that middleware adds (%s) are left out; "
                "upgrade the hub",
                ", ".join(headers),
            )
            yield {}

    def _warn_if_negative(self, timeout: object) -> None:
        if isinstance(timeout, int | float) and timeout < 0:
            self._warn_once("timeout=%r is negative and counts as 0; give the number of seconds to wait", timeout)

    def _warn_once(self, message: str, value: object) -> None:
        if message not in self._warned:
            self._warned |= {message}
            log.warning(message, value)
