"""The pure core: the messages between hub and spoke, and the state machines that handle them without doing I/O.

Each state machine is a plain object that takes a message, a time or a disconnection and returns a list of effects.
Callers pass in the time (``now``, in seconds of any monotonic clock, or ``now_ms``, in Unix milliseconds where the wire
uses those), ids and randomness. A peer may send arbitrary JSON: the result is an effect or a FrameError, whose close
code ends that peer's connection, and never any other exception.

The core must not use sockets, asyncio, clocks, random numbers, logging, metrics or the Rust extension;
tests/protocol/test_purity.py enforces that. This package re-exports nothing, so import from its modules.
"""
