"""Access to internals that the CLI tests need, kept in one place."""

from __future__ import annotations

from broker import Hub, Spoke
from broker.cli import hub as hub_command
from broker.cli import relay as relay_command
from broker.cli.output import LineWriter
from broker.relay import RelayServer


def offered_descriptions(spoke: Spoke) -> list[str]:
    """Return the description of each operation that a spoke offers."""
    return [offer.operation.description for offer in spoke._offers.values()]


async def announce_hub(hub: Hub, writer: LineWriter) -> None:
    """Write the start-up text of `broker hub`."""
    await hub_command._announce(hub, writer, False)


async def announce_relay(relay: RelayServer, writer: LineWriter) -> None:
    """Write the start-up text of `broker relay`."""
    await relay_command._announce(relay, writer, False)
