"""Benchmarks that compare the hub with NATS and Redis Streams in the same run. README.md has the method and results.

These are measurements, not tests: a low figure does not fail a run. Lost or duplicated events are counted in the
tables, and fail the ordinary rows and the benchmarks many, fleet and transports.
"""
