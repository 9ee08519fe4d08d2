"""Subscribers' reports of which events they have received, and the delivery receipts that the hub derives from them;
without I/O.

message.py is the wire format, tally.py builds reports in a spoke, and positions.py, departures.py, allowance.py and
clocks.py hold what the hub learns from them. coverage.py sums that up for each broadcast topic.
"""
