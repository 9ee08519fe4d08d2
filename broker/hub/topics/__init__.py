"""Publish/subscribe in the hub. Each module uses only those listed above it.

state          the state of one topic
registry       the table of topics, their memory accounting and eviction
fan_out        delivery to subscribers that keep up, and acknowledgements to publishers
lagging        delivery to subscribers that are behind, from the topic's ring; repairs
stored_frames  turns stored rows into the frames for a subscriber
replay         replays the topics of a subscription in the order of arrival
backlog        runs the replays, and all other reads from the store for subscribers
ingress        appends incoming events to the ring
compact_positions  finds where the sequences continue that saved positions leave out
watermarks     tells subscribers where sequences begin and how far they are up to date
writer         hands new events to the store, and applies its results to the rings
expired        forgets publishers' earlier runs whose events are gone
requests       subscribe requests that wait for the store
missing        topics whose events at other hubs may not reach this one
replies        looks up where a subscriber starts, also at a time, and tells it
metrics        the gauges that are read from the table of topics
resends        events that a reconnected publisher is sending again
reservations   backpressure on behalf of subscribers whose connection broke
topics         the component that opens and evicts topics, and manages subscriptions
shared_topics  its variant for a log that several hubs share
messages       validation and access checks of incoming messages
datagrams      unreliable events, which have no sequence number
"""
