"""The defaults that a ``broker`` command has when it is the command of a container of the image.

They rank below a config file, variables and flags. Other processes in the container have the usual defaults, so they
compete neither for its ports nor for ``/data``. A default that cannot be used is left out, with a warning.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, Final

from broker.cli.parsing import BaseCommand
from broker.errors import ConfigError
from broker.runtime.container import is_main_process, no_health_endpoint, on_host_network
from broker.runtime.variables import refuse_removed

__all__ = ["Command", "ImageDefaults", "data_default"]

DATA: Final = Path("/data")
CHOSEN_FILE: Final = "default"
"""Name of the file that marks ``/data`` as used by a hub that was given no data directory. Such a hub must never
start without it."""
HUB_PORT: Final = 4433
HUB_HTTP_PORT: Final = 9464
RELAY_PORT: Final = 3340
RELAY_HTTP_PORT: Final = 9465
DRAIN_TIMEOUT: Final = 6.0
"""Seconds for work in flight at shutdown. ``docker stop`` kills after 10 s, and closing connections takes up to 3 s."""


class Command(BaseCommand):
    """A command whose settings are all options. In the image it drains within Docker's timeout, and without ``--http``
    it is healthy while it runs."""

    def invoke(self, ctx: Any) -> Any:
        refuse_removed(ctx.info_name, os.environ)
        source = ctx.get_parameter_source("drain_timeout")
        if source is not None and source.name == "DEFAULT" and is_main_process():
            ctx.params["drain_timeout"] = DRAIN_TIMEOUT
        with no_health_endpoint() if ctx.params.get("http") in (None, "", "off") else nullcontext():
            return super().invoke(ctx)


def data_default(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the image's default for a hub's ``data``. A hub that is given only a ``key`` has no data directory."""
    return {"data": str(DATA)} if is_main_process() and not {"data", "key"} & given.keys() else {}


class ImageDefaults:
    """Chooses the image's defaults for the top-level config keys that the user has not set."""

    def __init__(self) -> None:
        self.warnings: list[str] = []
        """Why defaults were left out. Log them once the config has said how."""

    def for_hub(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the defaults of a hub, given the values from its config file, variables and flags."""
        if not is_main_process():
            return {}
        defaults = data_default(given) if data_default(given) and self._can_use_data() else {}
        if "bind" not in given and not self._has_another_port({**defaults, **given}.get("data")):
            defaults |= self._listen("bind", HUB_PORT, socket.SOCK_DGRAM)
        if "http" not in given:
            defaults |= self._listen("http", HUB_HTTP_PORT, socket.SOCK_STREAM)
        return {**defaults, "drain_timeout": DRAIN_TIMEOUT}

    def for_relay(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the defaults of a relay, given the values from its config file, variables and flags."""
        if not is_main_process():
            return {}
        defaults: dict[str, Any] = {"drain_timeout": DRAIN_TIMEOUT}
        for key, port in (("bind", RELAY_PORT), ("http", RELAY_HTTP_PORT)):
            if key not in given:
                defaults |= self._listen(key, port, socket.SOCK_STREAM)
        return defaults

    def _can_use_data(self) -> bool:
        """Return whether the hub takes ``/data``, which can be read-only or belong to another container's hub."""
        from broker.hub.data_dir import claim_data_dir, key_path, read_state

        with suppress(OSError):
            if (DATA / CHOSEN_FILE).exists():
                return True
        try:
            with claim_data_dir(DATA):
                if read_state(DATA).node_id is None or key_path(DATA).exists():
                    (DATA / CHOSEN_FILE).touch()
                    return True
            problem = (
                f"{DATA} belongs to a hub whose key is elsewhere; pass --data {DATA} and its --key to run that hub"
            )
        except (ConfigError, OSError) as error:
            problem = "; ".join(str(error).splitlines())
        self.warnings.append(f"this hub stores nothing, and has a new identity at each start: {problem}")
        return False

    def _has_another_port(self, data: object) -> bool:
        """Return whether a data directory has saved a port other than the exposed one. Its tickets name that port."""
        from broker.hub.data_dir import read_state

        port = None
        with suppress(ConfigError):  # the hub reports it when it starts
            port = read_state(Path(data)).port if isinstance(data, str) else None
        if port in (None, HUB_PORT):
            return False
        self._warn_of_loopback("bind", HUB_PORT, f"the tickets of the hub in {data} name port {port}")
        return True

    def _listen(self, key: str, port: int, kind: socket.SocketKind) -> dict[str, Any]:
        """Return the default that makes ``key`` listen on all addresses, unless that would expose it to the host's
        network or the port is taken."""
        if on_host_network():
            self._warn_of_loopback(key, port, "the container uses the host's network")
            return {}
        try:
            with socket.socket(socket.AF_INET, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
                probe.bind(("0.0.0.0", port))
        except OSError as error:
            self._warn_of_loopback(key, port, f"port {port} cannot be used ({error.strerror})")
            return {}
        return {key: f"0.0.0.0:{port}"}

    def _warn_of_loopback(self, key: str, port: int, reason: str) -> None:
        self.warnings.append(
            f"{key} is a loopback address, because {reason}; to accept others, pass an address such as "
            f"--{key} 0.0.0.0:{port}"
        )
