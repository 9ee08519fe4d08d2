"""Presence and wills of a cluster, as state machines without I/O.

records   what the hubs know about one spoke, which of two records wins, and the message that carries them
table     all records and links of one hub, and the decision when a spoke is offline and which hub publishes its will
"""
