"""Consumer groups as state machines without I/O: members share a group's events, and the hub stores its progress.

messages     the messages between a hub and a member
progress     which events of each topic are settled, and which to read from the store next
dispatcher   the hub's side: assigns events to members, retries them, and makes dead letters
group        progress and dispatcher together, and their records in the store
member       the spoke's side: which event may start, and what to report
durability   whether a change of retention policies hides events from a group
"""
