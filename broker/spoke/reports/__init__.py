"""A spoke's reports of what it has received (reporter.py), and receipts for what it has published (receipts.py)."""
