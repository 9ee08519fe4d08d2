"""The Prometheus metrics that hubs, spokes and relays share."""
