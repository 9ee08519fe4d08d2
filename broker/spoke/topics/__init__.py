"""A spoke's side of topics: publishing (publisher.py) and subscribing (manager.py, subscription.py)."""
