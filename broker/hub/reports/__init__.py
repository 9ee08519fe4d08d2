"""What the hub learns from subscribers' reports: metrics (reports.py), receipts (receipts.py) and whether gossip pays
off (savings.py)."""
