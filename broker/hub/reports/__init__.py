"""Subscriber reports at the hub: metrics (reports.py), receipts (receipts.py), the coverage of broadcasts
(coverage.py) and whether gossip pays off (savings.py)."""
