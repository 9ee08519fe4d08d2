"""A spoke's side of topics: publishing (publisher.py, outbox.py) and subscribing (manager.py, subscription.py)."""
