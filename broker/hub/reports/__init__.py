"""Subscriber reports at the hub: metrics (reports.py), receipts (receipts.py) and whether gossip pays off
(savings.py)."""
