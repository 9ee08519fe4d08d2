"""What the event target, the bridge and the hub's store share of Redis. Importing it does not need the extra."""

from broker.redis.server import SCHEMES, Missed, RedisFails, Server, redact_url

__all__ = ["SCHEMES", "Missed", "RedisFails", "Server", "redact_url"]
