"""The worker behind both web examples. It stores each order in a database, and answers questions about orders.

broker hub --open --data hub-data --ticket-file hub.ticket &
export BROKER_TICKET=@hub.ticket
python worker.py 127.0.0.1:9470    # the address of its /readyz and /metrics
"""

import asyncio
import logging
import sqlite3
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

from pydantic import BaseModel

from broker import Spoke, run

database: sqlite3.Connection


class Order(BaseModel):
    id: str
    sku: str
    quantity: int


@asynccontextmanager
async def open_database(_app: Spoke) -> AsyncIterator[None]:
    """Open the database before the first handler runs, and close it after the last one has finished."""
    global database
    with closing(sqlite3.connect("orders.db", isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = FULL")  # an acknowledged order must survive a power cut
        database.execute("CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, sku TEXT, quantity INTEGER)")
        yield


app = Spoke("fulfilment", lifespan=open_database)


@app.on("orders.created", group="fulfilment", since="start", concurrency=16)
async def fulfil(order: Order) -> None:
    print("started", order.id, flush=True)
    await asyncio.sleep(0.2)  # stands for the real work
    # An order can arrive twice, so the second insert must do nothing.
    database.execute("INSERT OR IGNORE INTO orders VALUES (?, ?, ?)", (order.id, order.sku, order.quantity))
    print("done", order.id, flush=True)


@app.operation("orders.status")
async def status(id: str) -> str:
    """Return "fulfilled" for an order that is in the database, and otherwise "pending"."""
    return "fulfilled" if database.execute("SELECT 1 FROM orders WHERE id = ?", (id,)).fetchone() else "pending"


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    run(app.run(http=sys.argv[1] if sys.argv[1:] else None))
