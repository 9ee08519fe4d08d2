"""Lets Prometheus scrape devices through the hub: targets.py remembers them, and routes.py answers the requests."""
