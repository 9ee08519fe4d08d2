"""The spoke's side of consumer groups (subscription.py, memberships.py), and of presence and wills (presence.py)."""
