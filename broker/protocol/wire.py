"""The words of the wire: close codes, complaint codes and the names of our own messages. The table in docs/protocol.md
is checked against this file. Not here: what any of them does."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

ALPN: Final = "alkhub/1"
PROTOCOL_VERSION: Final = 1
MAX_HUB_FRAME_BYTES: Final = 64 * 1024 * 1024
"""The highest ``limits.max_frame_bytes`` that a hub can have."""
RESERVED_PREFIXES: Final = ("call.", "hub.", "topic.", "__")
DEAD_LETTER_PREFIX: Final = "hub.dead."
PRESENCE_PREFIX: Final = "hub.presence."
HUB_TOPIC_PREFIXES: Final = (DEAD_LETTER_PREFIX, PRESENCE_PREFIX)
"""How the topics begin that the hub alone publishes on: a name's dead letters, and whether a NodeId is online."""
GOSSIP: Final = "gossip/1"
"""The capability of a peer that can be in a topic's swarm."""
MANAGED_GOSSIP: Final = "gossip/2"
"""The capability of a hub that decides who is in a swarm and watches the members' progress, and of a spoke that follows
those decisions, reports its progress and takes large events in chunks."""
SYNC: Final = "topic.sync"
"""The capability of a hub that answers this message after all that it has sent before."""
PENDING: Final = "topic.pending"
"""The capability of a subscriber that keeps waiting for events while the hub answers with this message."""
CLUSTER_CAPABILITY: Final = "realm/1"
"""The capability of a hub that shares topics with this one."""
BEGIN: Final = "topic.begin"
"""The capability of a hub that says where sequences begin, and of a spoke that wants to be told."""
GROUPS_CAPABILITY: Final = "lasting/1"
"""The capability of a hub that knows last values, times to live and named subscriptions."""
DIRECT: Final = "direct/1"
"""The capability of a spoke that takes introductions to others, and of a hub that makes them."""
DIRECT_STREAMS: Final = "direct.streams/1"
"""The capability of a spoke that goes on with a stream when it is asked again by way of the hub."""
CLUSTER_SCOPE: Final = "realm"
"""The scope of an invite that lets a further hub into the realm."""


class CloseCode(IntEnum):
    """Why a connection was ended, as QUIC application close codes."""

    NORMAL = 0
    GOING_AWAY = 1
    INTERNAL = 2
    EMPTY_FRAME = 16
    FRAME_TOO_LARGE = 17
    FRAME_CUT_SHORT = 18
    BAD_UTF8 = 19
    BAD_JSON = 20
    NOT_AN_OBJECT = 21
    NO_TYPE = 22
    BAD_REGISTRATION = 23
    BAD_MESSAGE = 24
    NOT_ADMITTED = 32
    BANNED = 33
    KICKED = 34
    SECOND_STREAM = 36
    NO_STREAM = 37
    SLOW_CONSUMER = 38
    FRAME_TOO_SLOW = 39
    LIMIT = 40
