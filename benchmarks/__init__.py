"""Benchmarks that compare the hub with NATS and Redis Streams in the same run. README.md has the method and results.

These are measurements, not tests: a low figure does not fail a run. A lost, duplicated or reordered message does.
"""
