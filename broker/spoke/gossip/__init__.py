"""Gossip delivery at a spoke: its swarms, its responses to repair requests, and repair between members
without a hub."""
