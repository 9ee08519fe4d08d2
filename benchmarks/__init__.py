"""Benchmarks that compare the hub with other systems. README.md has the results, and methods.md the methods.

These are measurements, not tests: a low figure does not fail a run. A lost, duplicated or reordered message does.
"""
