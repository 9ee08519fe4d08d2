"""Clusters of hubs: how a hub joins one, and how hubs exchange their state. The state itself is in
hub/cluster_state.py."""
