"""Topic names and subscription patterns: validation, matching, and the table of who is subscribed to what.

Rules:
1. A topic is 1 to 16 tokens of ``[A-Za-z0-9_-]`` joined by dots, at most 255 bytes in all.
2. A pattern is a topic in which ``*`` stands for exactly one token and a final ``>`` for one or more, as in NATS. It
   has at most three ``*``.
3. Names that start with ``call.``, ``hub.``, ``topic.`` or ``__`` are reserved for the protocol. The hub's own topics
   (dead letters and presence) may be subscribed to, but no pattern that starts with a wildcard matches them.
4. A peer gets one copy of an event, however many of its patterns match. The strictest of their options applies.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Literal, get_args

from broker.errors import TopicError
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import HUB_TOPIC_PREFIXES, RESERVED_PREFIXES

__all__ = [
    "MAX_BLOCK_SECONDS",
    "MAX_PATTERNS_PER_PEER",
    "MAX_STARS",
    "MAX_TOKENS",
    "MAX_TOPIC_BYTES",
    "Peer",
    "Policy",
    "SubscribeOptions",
    "SubscriptionTable",
    "check_pattern",
    "check_topic",
    "contains",
    "is_reserved",
    "matches",
]

Peer = int
Policy = Literal["block", "drop_oldest", "disconnect"]

MAX_TOPIC_BYTES: Final = 255
"""The maximum length of a topic or pattern. NATS advises the same, and a topic also becomes a metric label."""
MAX_TOKENS: Final = 16
"""The maximum number of dot-separated tokens in a topic or pattern, which bounds the depth of the trie."""
MAX_STARS: Final = 3
"""The maximum number of ``*`` wildcards in a pattern, so that a match visits at most about 3,000 trie nodes.

Without this limit, one spoke's patterns of ``a`` and ``*`` cost the hub 20 ms for each event on a new topic.
"""
MAX_PATTERNS_PER_PEER: Final = 10_000
"""The maximum number of patterns that one connection may subscribe to: about 2 MB of trie at usual name lengths."""
MAX_BLOCK_SECONDS: Final = 60.0
"""The most seconds for which a slow subscriber may ask to delay publishers (its ``max_block``). That time is taken from
every publisher of the topic."""
MAX_CACHED_MATCHES: Final = 4_096
"""The number of topics for which the hub caches the matching subscribers. Any change to a subscription clears the
cache."""

_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]+")
_TOPIC: Final = re.compile(r"[A-Za-z0-9_-]+(?:\.[A-Za-z0-9_-]+)*")
_PATTERN: Final = re.compile(r"(?:(?:[A-Za-z0-9_-]+|\*)\.)*(?:[A-Za-z0-9_-]+|[*>])")
_STRICTNESS: Final[dict[str, int]] = {"disconnect": 0, "drop_oldest": 1, "block": 2}


def is_reserved(name: str) -> bool:
    """Return whether a message type is reserved for the protocol, so that it cannot be used as a topic."""
    return name.startswith(RESERVED_PREFIXES)


def check_topic(name: object) -> None:
    """Raise :class:`TopicError` unless events may be published under ``name``."""
    name = _check_size(name, "topic", "BAD_TOPIC")
    if _TOPIC.fullmatch(name):
        if is_reserved(name):
            raise TopicError(_reserved_message(name), code="RESERVED_TOPIC")
        return
    for token in name.split("."):
        if token in ("*", ">"):
            raise TopicError(
                f"{token!r} in topic {name!r}: wildcards are allowed only in subscriptions", code="BAD_TOPIC"
            )
        _check_token(token, name, "topic", "BAD_TOPIC")
    raise TopicError(f"topic {name!r} must consist of tokens joined by dots", code="BAD_TOPIC")


def check_pattern(pattern: object) -> None:
    """Raise :class:`TopicError` unless ``pattern`` may be subscribed to."""
    pattern = _check_size(pattern, "pattern", "BAD_PATTERN")
    tokens = pattern.split(".")
    if ">" in tokens[:-1]:
        raise TopicError(f"'>' in pattern {pattern!r} must be the last token", code="BAD_PATTERN")
    for token in tokens:
        if token not in ("*", ">"):
            _check_token(token, pattern, "pattern", "BAD_PATTERN")
    if tokens.count("*") > MAX_STARS:
        message = f"pattern {pattern!r} has more than {MAX_STARS} '*'; a '>' at its end stands for any number of tokens"
        raise TopicError(message, code="BAD_PATTERN")
    if is_reserved(pattern) and not pattern.startswith(HUB_TOPIC_PREFIXES):
        raise TopicError(_reserved_message(pattern), code="RESERVED_TOPIC")


def _reserved_message(name: str) -> str:
    return f"{name!r} is reserved: names that start with call. hub. topic. or __ belong to the protocol"


def _check_size(name: object, kind: str, code: str) -> str:
    if not isinstance(name, str) or not name:
        raise TopicError(f"a {kind} must be a non-empty string, not {name!r:.60}", code=code)
    if len(name) > MAX_TOPIC_BYTES:
        raise TopicError(
            f"{kind} {name[:40]!r}... has {len(name)} characters; the limit is {MAX_TOPIC_BYTES}", code=code
        )
    if name.count(".") >= MAX_TOKENS:
        raise TopicError(f"{kind} {name[:40]!r}... has more than {MAX_TOKENS} tokens", code=code)
    return name


def _check_token(token: str, name: str, kind: str, code: str) -> None:
    if not token:
        raise TopicError(f"{kind} {name!r} has an empty token (a dot at an end, or two together)", code=code)
    if not _TOKEN.fullmatch(token):
        ours = name.strip("/").translate(str.maketrans("/+#", ".*>"))  # from MQTT's syntax
        hint = f"; did you mean {ours!r}?" if (_PATTERN if kind == "pattern" else _TOPIC).fullmatch(ours) else ""
        raise TopicError(f"{token!r} in {kind} {name!r}: use only letters, digits, '_' and '-'{hint}", code=code)


def matches(pattern: str, topic: str) -> bool:
    """Return whether ``topic`` matches ``pattern``. Both must be valid."""
    wanted = pattern.split(".")
    tokens = topic.split(".")
    if wanted[0] != "hub" and topic.startswith(HUB_TOPIC_PREFIXES):
        return False
    if wanted[-1] == ">":
        wanted.pop()
        if len(tokens) <= len(wanted):
            return False
        tokens = tokens[: len(wanted)]
    return len(wanted) == len(tokens) and all(w in ("*", t) for w, t in zip(wanted, tokens, strict=True))


def contains(allowed: Iterable[str], pattern: str, depth: int = MAX_TOKENS) -> bool:
    """Return whether every topic of up to ``depth`` tokens that ``pattern`` matches also matches one of ``allowed``.

    No list of literal tokens is complete, so only a wildcard covers a wildcard. A pattern without ``>`` is therefore
    covered if it is matched itself, with ``*`` read as an ordinary token. A final ``>`` stands for one such pattern of
    each length. A pattern that is too deep to match any topic is never covered.
    """
    known = tuple(allowed)
    stem, _, last = pattern.rpartition(".")
    if last != ">":
        return pattern in known or any(matches(one, pattern) for one in known)
    tokens = stem.split(".") if stem else []
    lengths = range(1, depth - len(tokens) + 1)
    return bool(lengths) and all(
        any(matches(one, ".".join([*tokens, *["*"] * extra])) for one in known) for extra in lengths
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscribeOptions:
    """How the hub treats a subscriber that cannot keep up.

    ``max_block`` is the time in seconds for which it may delay publishers. It applies only to the policy ``block``.
    """

    policy: Policy = "block"
    max_block: float = 2.0

    def __post_init__(self) -> None:
        if self.policy not in get_args(Policy):
            raise ValueError(f"policy must be one of {', '.join(get_args(Policy))}, not {self.policy!r}")
        if not 0 <= self.max_block <= MAX_BLOCK_SECONDS:
            raise ValueError(f"max_block must be from 0 to {MAX_BLOCK_SECONDS:g} seconds, not {self.max_block!r}")

    def stricter(self, other: SubscribeOptions) -> SubscribeOptions:
        """Return the stricter options: ``block`` over ``drop_oldest`` over ``disconnect``, then the longer
        ``max_block``."""
        mine, theirs = (_STRICTNESS[self.policy], self.max_block), (_STRICTNESS[other.policy], other.max_block)
        return self if mine >= theirs else other


class SubscriptionTable:
    """The hub's table of which peer is subscribed to which patterns.

    ``on_pattern_changed`` is called when a pattern gains its first subscriber (True) or loses its last (False).
    """

    def __init__(self, on_pattern_changed: Callable[[str, bool], None] = lambda pattern, is_subscribed: None) -> None:
        self._trie = TopicTrie()
        self._patterns: dict[Peer, dict[str, SubscribeOptions]] = {}
        self._subscribers: dict[str, dict[Peer, SubscribeOptions]] = {}
        self._cache: dict[str, dict[Peer, SubscribeOptions]] = {}
        self.on_pattern_changed = on_pattern_changed

    def __len__(self) -> int:
        """Return the number of subscriptions, counting each pair of peer and pattern."""
        return sum(map(len, self._patterns.values()))

    def add(self, peer: Peer, pattern: str, options: SubscribeOptions) -> bool:
        """Subscribe a peer to a pattern, or replace its options, and return whether the subscription is new.

        Raises TopicError if the pattern is invalid or the peer has too many.
        """
        check_pattern(pattern)
        peer_patterns = self._patterns.setdefault(peer, {})
        new = pattern not in peer_patterns
        if new and len(peer_patterns) >= MAX_PATTERNS_PER_PEER:
            raise TopicError(
                f"cannot subscribe to {pattern!r}: a connection may have at most {MAX_PATTERNS_PER_PEER} patterns",
                code="LIMIT",
            )
        peer_patterns[pattern] = options
        if is_first := pattern not in self._subscribers:
            self._trie.add(pattern)
        self._subscribers.setdefault(pattern, {})[peer] = options
        self._cache.clear()
        if is_first:
            self.on_pattern_changed(pattern, True)
        return new

    def remove(self, peer: Peer, pattern: str) -> bool:
        """Unsubscribe a peer from a pattern, and return whether it was subscribed."""
        peer_patterns = self._patterns.get(peer)
        if peer_patterns is None or peer_patterns.pop(pattern, None) is None:
            return False
        if not peer_patterns:
            del self._patterns[peer]
        del self._subscribers[pattern][peer]
        self._cache.clear()
        if not self._subscribers[pattern]:
            del self._subscribers[pattern]
            self._trie.remove(pattern)
            self.on_pattern_changed(pattern, False)
        return True

    def remove_peer(self, peer: Peer) -> list[str]:
        """Remove all subscriptions of a peer, and return their patterns."""
        patterns = self.patterns(peer)
        for pattern in patterns:
            self.remove(peer, pattern)
        return patterns

    def patterns(self, peer: Peer) -> list[str]:
        return list(self._patterns.get(peer, ()))

    def is_subscribed(self, peer: Peer, pattern: str) -> bool:
        return pattern in self._patterns.get(peer, ())

    def count(self, peer: Peer) -> int:
        """Return the number of patterns that a peer is subscribed to."""
        return len(self._patterns.get(peer, ()))

    def count_peers(self, pattern: str) -> int:
        return len(self._subscribers.get(pattern, ()))

    def peers_of(self, pattern: str) -> list[Peer]:
        return list(self._subscribers.get(pattern, ()))

    def rows(self) -> list[tuple[str, int]]:
        """Return each pattern with its number of subscribers, sorted by pattern."""
        return sorted((pattern, len(peers)) for pattern, peers in self._subscribers.items())

    def match(self, topic: str) -> Mapping[Peer, SubscribeOptions]:
        """Return the subscribers of ``topic`` with their options. The mapping is cached, so do not modify it."""
        found = self._cache.get(topic)
        if found is None:
            found = {}
            for subscribers in self._matching(topic):
                for peer, options in subscribers.items():
                    known = found.get(peer)
                    found[peer] = options if known is None else known.stricter(options)
            if len(self._cache) >= MAX_CACHED_MATCHES:
                self._cache.clear()
            self._cache[topic] = found
        return found

    def options_of(self, peer: Peer, topic: str) -> SubscribeOptions | None:
        """Return the options with which a peer subscribes to ``topic``, or None if it does not. Unlike `match` after a
        change of the table, this does not visit the other subscribers."""
        if (cached := self._cache.get(topic)) is not None:
            return cached.get(peer)
        found = None
        for subscribers in self._matching(topic):
            if (options := subscribers.get(peer)) is not None:
                found = options if found is None else found.stricter(options)
        return found

    def matches(self, peer: Peer, topic: str) -> bool:
        """Return whether a peer subscribes to ``topic``, without visiting the other subscribers."""
        return peer in self._patterns and self.options_of(peer, topic) is not None

    def has_match(self, topic: str) -> bool:
        """Return whether ``topic`` has any subscriber, without visiting them."""
        return bool(self._patterns) and any(self._matching(topic))

    def patterns_matching(self, peer: Peer, topic: str) -> list[str]:
        """Return those of a peer's patterns that match ``topic``."""
        return [pattern for pattern in self._trie.patterns_matching(topic) if self.is_subscribed(peer, pattern)]

    def count_matching(self, peer: Peer, topic: str) -> int:
        """Return how many of a peer's patterns match ``topic``."""
        return sum(peer in subscribers for subscribers in self._matching(topic))

    def _matching(self, topic: str) -> Iterable[dict[Peer, SubscribeOptions]]:
        """Return the subscribers of each pattern that matches ``topic``."""
        if topic.startswith("hub.") and not topic.startswith(HUB_TOPIC_PREFIXES):  # a report may name anything
            return ()
        return map(self._subscribers.__getitem__, self._trie.patterns_matching(topic))
