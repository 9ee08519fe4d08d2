"""Subscriber reports and the receipts derived from them, without I/O.

message.py is the wire format, tally.py builds reports in a spoke, and positions.py, departures.py, allowance.py and
clocks.py hold what the hub learns from them.
"""
