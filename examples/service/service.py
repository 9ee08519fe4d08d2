"""A service for the Compose testbed: it offers an operation, reads the broadcast, and exports metrics to Prometheus.

docs/uses/testbed.md says how to run it.
"""

import sys

import humanize
from prometheus_client import Counter, start_http_server

from broker import Event, Spoke, run

app = Spoke("sizes")
broadcasts = Counter("sizes_broadcasts", "Broadcast events that this service has handled.")


@app.operation("size.format")
async def format_size(size: int) -> str:
    """Return a number of bytes as text, such as "1.5 MB"."""
    return str(humanize.naturalsize(size))


@app.on("lab.broadcast")
async def on_broadcast(event: Event) -> None:
    broadcasts.inc()


if __name__ == "__main__":
    app.export_metrics()  # the spoke's metrics join the service's own in the default registry
    start_http_server(9464)
    run(app.run(sys.argv[1]))
