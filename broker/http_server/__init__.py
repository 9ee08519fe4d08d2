"""The HTTP server that hubs, spokes and relays share."""
