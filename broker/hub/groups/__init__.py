"""What outlasts a connection: subscriptions with a name, presence and wills.

part             the door: who may join a name, and the hub's operations about names
names            all names: their members, and their way to and from the store
index            finds the consumer groups of a topic
administration   an operator's changes to consumer groups
presence         who is online, and wills
restarts         whether a new NodeId is a restarted program or another device
author           the hub's own events
"""
