"""Topics over gossip at the hub.

swarms      which topics have a swarm, and when each is looked at
swarm       one of them
valve       what waits while the hub's line is behind, and the move to gossip when it is full
members     who may be in it, and is invited
messages    what spokes say about it
peers       who can gossip at all, and where each is
repairs     what the hub lacks, and whom it asks
unshared    topics without a swarm, which other hubs do not get
forwards    what the hub says there for authors that are not in it
"""
