"""Reports of what this spoke has received (reporter.py), and receipts for what it has published (receipts.py)."""
