"""Bugs that are planted in the real code on purpose, to prove that the committed corpora find them."""

from __future__ import annotations

from typing import Any, Final

from broker.hub.access.limits import NodeLimits
from broker.hub.groups.manager import GroupManager
from broker.hub.groups.presence import PresenceTracker
from broker.hub.topics.lagging import LaggingSubscribers
from broker.protocol import codec, registration, ticket
from broker.protocol.calls import balancing, result_cache
from broker.protocol.calls import table as calls
from broker.protocol.calls.caller import OutgoingCalls
from broker.protocol.topics import patterns, positions, ring, tracker

__all__ = ["FAULTS"]

FAULTS: Final[dict[tuple[str, str], tuple[object, str, Any]]] = {
    ("messages", "nesting"): (codec, "_check_nesting", lambda _value: None),
    ("messages", "not-a-frame-error"): (registration, "_invalid", lambda *_: ValueError("not a FrameError")),
    ("frames", "cut-short"): (codec.FrameReader, "finish", lambda _reader: None),
    ("batches", "other-events"): (positions, "parse_origin", lambda _meta: None),
    ("details", "no-request-id"): (calls, "request_id_of", lambda detail, _type: str(detail["requestId"])),
    ("offers", "never-balanced"): (balancing, "MAX_SCANNED", 1),
    ("calls", "late-children"): (calls, "MAX_REMEMBERED_ABORTS", 0),
    ("calls", "unbounded"): (calls.CallLimits, "check_capacity", lambda *_: None),
    ("streams", "no-credit"): (OutgoingCalls, "on_consumed", lambda *_: []),
    ("resumption", "items-not-counted"): (
        result_cache.ResultCache,
        "add_item",
        lambda cache, call, item: cache._store(call, call.connection.sent, item),
    ),
    ("resumption", "credit-for-more"): (
        result_cache.ResultCache,
        "on_credit",
        lambda cache, results, request_id, n: cache._evict(
            results.calls[request_id], min(n + 1, len(results.calls[request_id].frames))
        ),
    ),
    ("subscriptions", "left-in-the-trie"): (patterns.TopicTrie, "remove", lambda *_: None),
    ("ring", "pauses-forgotten"): (ring.Ring, "pause", lambda *_: None),
    ("sequence", "losses-forgotten"): (tracker, "add_range", lambda *_: None),
    ("access", "all-match"): (patterns, "matches", lambda _one, _pattern: True),
    ("tickets", "unchecked"): (ticket, "_find_problem", lambda *_: None),
    ("hub", "left-in-the-rings"): (LaggingSubscribers, "on_disconnected", lambda *_: None),
    ("hub", "unlimited"): (NodeLimits, "filter_subscriptions", lambda _limits, _session, requested: requested),
    ("groups", "always-online"): (PresenceTracker, "on_disconnected", lambda *_: None),
    ("groups", "never-lost"): (GroupManager, "tick", lambda *_: None),
}
"""Arguments for ``MonkeyPatch.setattr``, by fuzz target and name of the bug (test_corpora.py)."""
