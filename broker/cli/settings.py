"""Loads the config of ``broker hub`` or ``broker relay`` at the start, and again from the same sources for a reload."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from broker.cli.logs import start_logging
from broker.cli.variables import warn_of_mistyped_variables
from broker.config import HubConfig
from broker.config.loading import Overridden, load_with_defaults
from broker.errors import ConfigError

if TYPE_CHECKING:
    from broker.relay import RelayConfig

__all__ = ["Settings"]

log = logging.getLogger("broker.config")

Config = TypeVar("Config", bound="HubConfig | RelayConfig")


class Settings(Generic[Config]):
    """The sources of a server's config: a file, the ``prefix`` of its variables, and its ``flags`` by config key.

    ``defaults`` is as for `load_with_defaults`. It is asked only once, because it probes the ports and the directory
    that the server then takes.
    """

    def __init__(
        self,
        model: type[Config],
        prefix: str,
        file: Path | None,
        *,
        flags: Mapping[str, Any],
        defaults: Callable[[Mapping[str, Any]], Mapping[str, Any]],
    ) -> None:
        self._model, self._prefix, self._file, self._flags = model, prefix, file, flags
        self._choose_defaults = defaults
        self._chosen_defaults: Mapping[str, Any] | None = None
        self._started_empty = _is_empty(file)
        self._overridden_at_start: dict[str, Overridden] = {}

    def start(self, context: Any) -> Config:
        """Load the config, start logging as it says, and log its warnings. ``context`` is typer's."""
        with _deferred_warnings():
            warn_of_mistyped_variables(context)
            config = self._load(self._overridden_at_start)
            start_logging(config.log_level, config.log_format)
        return config

    def read_again(self) -> Config:
        """Load the config with the present content of its file, and warn of edits that a variable or flag overrides.
        Raises ConfigError."""
        file = self._file
        # An empty config is valid and has no access rules, so it must not be the result of an accident.
        if file is not None and os.path.exists(file) and not os.path.isfile(file) and str(file) != os.devnull:
            raise ConfigError("the config is not a regular file, so it cannot be read again", file=str(file))
        if _is_empty(file) and not self._started_empty:
            raise ConfigError("the file is empty; to remove all its settings, leave a comment in it", file=str(file))
        overridden: dict[str, Overridden] = {}
        config = self._load(overridden)
        for key, now in overridden.items():
            if now != self._overridden_at_start.get(key, now):
                log.warning("%s has changed in the file, but %s overrides it", key, now.source)
        return config

    def _load(self, overridden: dict[str, Overridden]) -> Config:
        return load_with_defaults(
            self._model, self._prefix, self._file, None, self._flags, defaults=self._defaults, overridden=overridden
        )

    def _defaults(self, given: Mapping[str, Any]) -> Mapping[str, Any]:
        if self._chosen_defaults is None:
            self._chosen_defaults = self._choose_defaults(given)
        return self._chosen_defaults


def _is_empty(file: Path | None) -> bool:
    try:
        return file is not None and file.stat().st_size == 0
    except OSError:  # the loader reports it
        return False


@contextmanager
def _deferred_warnings() -> Iterator[None]:
    """Hold back the warnings about a config until the end of the block, when the log's level and format are known."""
    held = BufferingHandler(sys.maxsize)
    log.addHandler(held)
    log.propagate = False
    try:
        yield
    finally:
        log.removeHandler(held)
        log.propagate = True
        for record in held.buffer:
            if log.isEnabledFor(record.levelno):
                log.handle(record)
