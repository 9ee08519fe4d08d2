"""Reloads the config of a hub or relay, and reports the result in the log and as metrics."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterator
from typing import Generic, TypeVar

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.config import Table
from broker.config.changes import describe_changes, differing_keys, with_keys_of
from broker.errors import ConfigError

__all__ = ["Reloader"]

T = TypeVar("T", bound=Table)


class Reloader(Collector, Generic[T]):
    """Runs the reloads of one server.

    Args:
        config: The config that the server was given at its start.
        apply: Makes the server use a config that differs only in reloadable keys. If it raises ConfigError, it must
            have changed nothing.
        log: The server's logger.
    """

    def __init__(self, config: T, apply: Callable[[T], None], log: logging.Logger) -> None:
        self._config = config
        self._apply = apply
        self._log = log
        self._succeeded = True
        self._succeeded_at = time.time()

    def reload(self, source: T | Callable[[], T], reloadable: Callable[[T], Collection[str]]) -> list[str]:
        """Apply the keys of a new config that ``reloadable`` returns for it, and return the other changed keys.

        ``source`` is the config, or a function that loads it. A failure is logged, counted and raised.
        """
        self._succeeded = False
        try:
            wanted = source() if callable(source) else source
            applied = with_keys_of(self._config, wanted, reloadable(wanted))
            self._apply(applied)
        except ConfigError as error:
            self._log.error("the reload failed, so the previous settings stay: %s", "; ".join(str(error).splitlines()))
            raise
        changes = describe_changes(self._config, applied)
        self._config = applied
        self._succeeded, self._succeeded_at = True, time.time()
        for change in changes or ["no key that can be reloaded has changed"]:
            self._log.info("reloaded the config: %s", change)
        if ignored := differing_keys(applied, wanted):
            self._log.warning("these changes take effect only after a restart: %s", ", ".join(ignored))
        return ignored

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "broker_config_last_reload_successful",
            "0 if the last reload of the config failed, otherwise 1.",
            value=self._succeeded,
        )
        yield GaugeMetricFamily(
            "broker_config_last_reload_success_timestamp_seconds",
            "Unix time of the last successful reload of the config, or of the start.",
            value=self._succeeded_at,
        )
