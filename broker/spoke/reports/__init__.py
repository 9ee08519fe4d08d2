"""Delivery confirmation: a subscriber reports to the hub which events it has received (reporter.py), and a publisher
asks which subscribers have its events (receipts.py)."""
