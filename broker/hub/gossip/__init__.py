"""Gossip delivery at the hub.

Each module imports only those above it:

forwarding   the queue of events, and the head timers, that the hub sends into a swarm for publishers
peers        the NodeIds that may gossip, and their addresses
directory    queries about connections: who can gossip, join or publish
uplink       what the hub knows of its uplink's bandwidth, and of failed moves to gossip
context      the services and counters that all swarms share
repairs      the hub's requests for events that it lacks
ordering     the ordering and repair of one topic's incoming events
membership   one swarm's members, invitations and generations
feed         what the hub sends into one swarm, and the members' progress
swarm        one swarm's lifecycle and incoming events
metrics      the Prometheus metrics of all swarms
members      connection, subscription and access changes, applied to all swarms
swarms       which topics have a swarm, and the timer that serves them
bursts       the choice between streams and gossip for a burst
throttle     the ingress throttle, which holds a burst until then
messages     the control messages about swarms
"""
