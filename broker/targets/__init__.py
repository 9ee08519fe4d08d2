"""Event targets: one small interface for sending and receiving events over memory, iroh, WebSocket or Redis, and a
publish/subscribe layer that works on any of them."""

from broker.redis import Missed, RedisFails
from broker.targets.event_target import CLOSE, DRAIN, ERROR, Close, Event, EventTarget, Listener
from broker.targets.iroh import (
    IrohConnection,
    IrohEndpoint,
    create_hub_iroh_event_target,
    create_spoke_iroh_event_target,
)
from broker.targets.memory import create_memory_event_target
from broker.targets.pubsub import PubSub, create_pubsub, filter, map, pipe
from broker.targets.redis import create_redis_event_target
from broker.targets.websocket import create_websocket_client_event_target

__all__ = [
    "CLOSE",
    "DRAIN",
    "ERROR",
    "Close",
    "Event",
    "EventTarget",
    "IrohConnection",
    "IrohEndpoint",
    "Listener",
    "Missed",
    "PubSub",
    "RedisFails",
    "create_hub_iroh_event_target",
    "create_memory_event_target",
    "create_pubsub",
    "create_redis_event_target",
    "create_spoke_iroh_event_target",
    "create_websocket_client_event_target",
    "filter",
    "map",
    "pipe",
]
