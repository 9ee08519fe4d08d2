"""The state machines for topics, without I/O.

A publisher numbers its events, the hub buffers the newest ones, and a subscriber detects gaps in the numbers.

patterns, trie         topic names, patterns, and who is subscribed to what
publication, retained  the publisher's side
ring                   the hub's side, with entries, cursor, sequence_table, watermark_table and backpressure
retention              which topics are durable, and for how long
sequence, tracker      the subscriber's side: ordering, gaps and repair
interleaved            decodes alternating events of many sequences as one batch
handshake, verdict     where a subscription starts, and what it reports about delivery
checkpoints            the positions that a program saves
positions, times       the offsets from which a subscriber resumes, and a time as its start
"""
