"""Gossip delivery at a spoke: joining topics' gossip swarms, resending events that others have missed, and fetching
missed events from other spokes while there is no hub."""
