"""Rows that examine one part of the hub. They run on the harness of benchmarks.ordinary.

Unlike in the ordinary rows, each system has its fastest event loop, and the hub is embedded in a participant.
"""
