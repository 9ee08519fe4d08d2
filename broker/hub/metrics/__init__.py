"""The hub's Prometheus metrics. Code that hubs share with spokes and relays is in ``broker.monitoring``."""
