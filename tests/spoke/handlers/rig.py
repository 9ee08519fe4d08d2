"""Shared set-up of the handler tests, and their access to spoke internals."""

import asyncio
from contextlib import asynccontextmanager

from broker.spoke.topics import listeners
from tests.rig import TIMEOUT, until


def handlers(app):
    """Return the component that runs a spoke's event handlers."""
    return app._listeners


def collect_errors(app):
    """Return a list that receives the exceptions which the spoke's pipeline reports."""
    errors = []
    app._pipeline.on_error = errors.append
    return errors


def record_backlogs(monkeypatch):
    """Return a list that receives each backlog which a draining handler asks the hub for."""
    request, backlogs = listeners._request_backlog, []

    def recording(events):
        backlogs.append(request(events))
        return backlogs[-1]

    monkeypatch.setattr(listeners, "_request_backlog", recording)
    return backlogs


@asynccontextmanager
async def started(hub, app, *, refused=0):
    """Run a spoke until the block ends, once all its handlers are subscribed except ``refused`` of them."""
    app.start(hub.ticket)
    try:
        await app.wait_connected(TIMEOUT)
        await until(lambda: len(handlers(app).problems()) == len(handlers(app).refusals()) == refused)
        yield app
    finally:
        await app.close()


async def turns(count=20):
    """Let the event loop run whatever is ready."""
    for _ in range(count):
        await asyncio.sleep(0)
