"""Redis access shared by the event target, the bridge and the hub's store. Importing it does not need redis-py."""

from broker.redis.server import SCHEMES, Missed, RedisFails, Server, redact_url

__all__ = ["SCHEMES", "Missed", "RedisFails", "Server", "redact_url"]
