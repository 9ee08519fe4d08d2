"""Connects the client processes of a file storm."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from broker import Spoke, connect, keys
from tests.faults.storm.client import OPTIONS, TIMEOUT

__all__ = ["TOPIC", "connect_host"]

TOPIC: Final = "files.image"


def connect_host(arguments: dict[str, Any]) -> AbstractAsyncContextManager[Spoke]:
    """Connect from the process's emulated host, with the same key in each incarnation."""
    name = arguments["name"]
    is_metered = arguments.get("metered", False)
    if arguments.get("websocket"):
        ticket = arguments["url"]
        options = replace(OPTIONS, hub_ca=arguments["hub_ca"])
    else:
        ticket = arguments["ticket"]
        options = replace(OPTIONS, bind=arguments["bind"], metered=is_metered, gossip=not is_metered)
    secret = keys.load(Path(arguments["key"])) if "key" in arguments else name.encode().ljust(32)
    return connect(ticket, name=name, secret=secret, timeout=TIMEOUT, options=options)
