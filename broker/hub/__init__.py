"""The hub: the server that spokes connect to. It routes calls, distributes and stores events, and controls access."""

from broker.hub.hub import Hub

__all__ = ["Hub"]
