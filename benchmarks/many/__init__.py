"""Thousands of subscribers on one hub: their first connect, the hub's idle cost, and their return after its restart."""
