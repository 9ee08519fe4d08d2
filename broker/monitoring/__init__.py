"""Prometheus metrics and the HTTP server that hubs, spokes and relays share."""
