"""Moves a stopped hub's SQLite store into an empty log on Redis (docs/decisions/0071-moving-a-store.md).

source        reads and marks the data directory
conversion    turns what one hub has recorded into the head, eras and records of a shared log; it does no I/O
target        writes the log, and keeps hubs away from it until it is whole
steps         runs a move
"""
