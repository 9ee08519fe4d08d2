"""Ordering and repair of events that reach the hub over several paths. Both gossip/ and replication/ build on it.

Each module imports only those above it:

context  the services and counters that all such topics share
repairs  the hub's requests for events that it lacks
ingress  the ordering and repair of one topic's incoming events
"""
