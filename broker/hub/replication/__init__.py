"""Event replication and consumer group failover between hubs that share one Redis store (docs/decisions/0018-redis.md).

replicator     copies the events that this hub lacks from the other hubs' histories
coordination   elects the group coordinator, which dispatches all consumer groups, by a lease
translation    converts groups' progress from one hub's topic indexes to another's
"""
