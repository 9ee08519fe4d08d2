"""A Django shop, in one file, that queues orders for worker.py. The lines marked `glue` connect it to the hub.

export BROKER_TICKET=@hub.ticket PROMETHEUS_MULTIPROC_DIR=$(mktemp -d)
gunicorn django_shop:application --workers 2 --threads 4 --preload &
curl http://127.0.0.1:8000/orders --json '{"id": "a1", "sku": "apple", "quantity": 3}'
"""

import logging

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, JsonResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Counter, generate_latest
from prometheus_client.multiprocess import MultiProcessCollector
from pydantic import BaseModel, Field, ValidationError

from broker import Client  # glue
from broker.errors import BrokerError  # glue

ACCEPTED = Counter("shop_orders_accepted", "Orders that the hub has stored.")

bus = Client(name="shop")  # glue


class Unavailable(MiddlewareMixin):  # type: ignore[misc]  # glue
    def process_exception(self, _request: HttpRequest, error: Exception) -> HttpResponse | None:  # glue
        return JsonResponse({"error": error.code}, status=503) if isinstance(error, BrokerError) else None  # glue


class Order(BaseModel):
    id: str = Field(max_length=64)  # chosen by the customer's client, which can therefore repeat a failed request
    sku: str = Field(max_length=64)
    quantity: int = Field(ge=1, le=1000)


def create_order(request: HttpRequest) -> HttpResponse:
    if request.method != "POST":
        return HttpResponseNotAllowed(["POST"])
    try:
        order = Order.model_validate_json(request.body)
    except ValidationError as error:
        return HttpResponse(error.json(), status=422, content_type="application/json")
    bus.publish("orders.created", order, timeout=5)  # returns when the hub has stored the event
    ACCEPTED.inc()
    return JsonResponse(order.model_dump(), status=202)


def read_order(_request: HttpRequest, id: str) -> HttpResponse:
    return JsonResponse({"status": bus.call("orders.status", {"id": id}, result=str, timeout=5)})


def ready(_request: HttpRequest) -> HttpResponse:  # glue
    bus.wait_connected(timeout=1)  # glue
    return HttpResponse()  # glue


def metrics(_request: HttpRequest) -> HttpResponse:
    """Return the sums over all of the server's processes, whichever one gets the request."""
    registry = CollectorRegistry()
    MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
    return HttpResponse(generate_latest(registry), content_type=CONTENT_TYPE_LATEST)


urlpatterns = [
    path("orders", create_order),
    path("orders/<id>", read_order),
    path("readyz", ready),
    path("metrics", metrics),
]
logging.basicConfig()
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    MIDDLEWARE=[f"{__name__}.Unavailable"],  # glue
)
application = get_wsgi_application()
