"""The relay server behind ``broker relay``, through which hubs and spokes behind NAT reach each other.

Example::

    async with RelayServer(RelayConfig(open=True)) as relay:
        print(relay.url)
"""

from broker.relay.server import RELAY_PREFIX, RelayCollector, RelayConfig, RelayServer, check_files

__all__ = ["RELAY_PREFIX", "RelayCollector", "RelayConfig", "RelayServer", "check_files"]
