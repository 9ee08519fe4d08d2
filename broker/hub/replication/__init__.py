"""Replication of topics over the links between hubs.

Each module imports only those above it:

link_replay  the events that another hub lacks, read in this hub's order
catch_up     the replays by which this hub gets what it lacks
linked       the events that cross the links between hubs
"""
