"""Ordinary use of the hub, of NATS, JetStream and Redis Streams: public APIs, default settings, one process per client.

measure.py runs the rows of rows.py. A *turn* is one round of one row for one system; each system's turns run in its own
process (runner.py), which starts a server and forks the participants.
"""
