"""A hub embedded in a web back end. HTTP requests become RPC calls to workers, which can run on any machine.

python 07_web_back_end.py &
broker serve @hub.ticket --exec 'count=wc -w' &
curl -d '"how many words are these"' http://127.0.0.1:8080/count
"""

import sys
from collections.abc import AsyncIterator
from pathlib import Path

from aiohttp import web

from broker import Hub, HubConfig, Spoke, connect
from broker.errors import CallError

SPOKE = web.AppKey("spoke", Spoke)


async def run_hub(app: web.Application) -> AsyncIterator[None]:
    """Run a hub, and a spoke connected to it, for the lifetime of the web application."""
    config = HubConfig(open=True, http="", ticket_file=Path("hub.ticket"))
    async with Hub(config) as hub, connect(hub.ticket, name="web") as app[SPOKE]:
        yield


async def count(request: web.Request) -> web.Response:
    try:
        words = await request.app[SPOKE].call("count", await request.json(), timeout=5)
    except CallError as error:
        return web.json_response({"error": error.message}, status=503 if error.retryable else 502)
    return web.json_response({"words": words})


def main(port: str = "8080") -> None:
    app = web.Application()
    app.cleanup_ctx.append(run_hub)
    app.router.add_post("/count", count)
    web.run_app(app, host="127.0.0.1", port=int(port))


if __name__ == "__main__":
    main(*sys.argv[1:])
