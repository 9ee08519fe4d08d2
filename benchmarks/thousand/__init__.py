"""Broadcast to a thousand real spokes on a few cores, with a clock that stops while any process computes."""
