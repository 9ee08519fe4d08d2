"""A FastAPI shop that queues orders for worker.py. The lines marked `glue` connect it to the hub.

export BROKER_TICKET=@hub.ticket PROMETHEUS_MULTIPROC_DIR=$(mktemp -d)
uvicorn fastapi_shop:api --workers 2 --timeout-graceful-shutdown 10 &
curl http://127.0.0.1:8000/orders --json '{"id": "a1", "sku": "apple", "quantity": 3}'
"""

from collections.abc import AsyncIterator

from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse
from fastapi.sse import EventSourceResponse
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Counter, generate_latest
from prometheus_client.multiprocess import MultiProcessCollector
from pydantic import BaseModel, Field

from broker import Spoke  # glue
from broker.errors import BrokerError  # glue

ACCEPTED = Counter("shop_orders_accepted", "Orders that the hub has stored.")

bus = Spoke("shop")  # glue
api = FastAPI(lifespan=lambda _api: bus.running())  # glue


@api.exception_handler(BrokerError)  # glue
async def unavailable(_request: Request, error: BrokerError) -> Response:  # glue
    return JSONResponse({"error": error.code}, status_code=503)  # glue


class Order(BaseModel):
    id: str = Field(max_length=64)  # chosen by the customer's client, which can therefore repeat a failed request
    sku: str = Field(max_length=64)
    quantity: int = Field(ge=1, le=1000)


@api.post("/orders", status_code=202)
async def create_order(order: Order) -> Order:
    await bus.publish("orders.created", order, confirm=True, timeout=5)  # returns when the hub has stored the event
    ACCEPTED.inc()
    return order


@api.get("/orders/{id}")
def read_order(id: str) -> dict[str, str]:
    """Return an order's status. FastAPI runs a `def` route in a thread, so it uses the blocking methods."""
    return {"status": bus.sync.call("orders.status", {"id": id}, result=str, timeout=5)}


@api.get("/live", response_class=EventSourceResponse)
async def live_orders() -> AsyncIterator[Order]:
    """Send each new order as a server-sent event. A slow browser misses orders, and delays nobody."""
    async with bus.subscribe("orders.created", policy="drop_oldest") as events:
        async for event in events:
            yield event.read(Order)


@api.get("/readyz")  # glue
async def ready() -> Response:  # glue
    return Response(status_code=200 if bus.ready else 503)  # glue


@api.get("/metrics")
def metrics() -> Response:
    """Return the sums over all of the server's processes, whichever one gets the request."""
    registry = CollectorRegistry()
    MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
    return Response(generate_latest(registry), media_type=CONTENT_TYPE_LATEST)
