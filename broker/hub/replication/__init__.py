"""Hubs whose store is one Redis (docs/decisions/0018-redis.md).

copying     each takes from the others' histories what it lacks
terms       the one with the lease deals the names
moving      names' records from one hub's order of places to another's
dealers     the others pass their members' messages on to it
"""
