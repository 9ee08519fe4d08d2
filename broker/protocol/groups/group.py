"""A name as the store keeps it: one record for itself, one for each topic, one for each event with a failed try.

Not here: what it does (dealing.py, progress.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from broker.protocol.groups.dispatcher import Dispatcher, GroupRules
from broker.protocol.groups.progress import Attempts, GroupProgress, IndexRanges, Loss, TopicProgress

__all__ = ["KIND", "ConsumerGroup", "restore"]

KIND: Final = "name"
"""The kind of the store's records that belong to consumer groups."""


class ConsumerGroup:
    """``generation``: a number by chance, so that reports to an earlier name of this spelling name nothing."""

    def __init__(
        self, name: str, patterns: Sequence[str], rules: GroupRules, generation: int, *, in_order: bool
    ) -> None:
        self.name, self.patterns, self._generation = name, sorted(set(patterns)), generation
        self.progress = GroupProgress()
        self.dispatcher = Dispatcher(self.progress, rules, in_order=in_order)
        self.dead_count = 0
        self.accepted_loss = 0.0
        """The latest loss of the store that an operator accepted for this group alone, or rewound it after. A new
        group has none: it may be one that was lost."""
        self.durability_rules: dict[str, bool] | None = None
        """The retention rules that it last ran with (`durability.rules_for`); None if an earlier release stored it."""
        self.bypassed = False
        """Whether the group's topics were not durable for some time, and no operator has accepted that."""
        self._written: dict[str, Any] = {}

    def track(self, topic: str) -> TopicProgress:
        """Its track in a topic, a new one if it had none."""
        if topic not in self.progress.tracks:
            self.progress.add(TopicProgress(topic, self._generation, IndexRanges()))
        return self.progress.tracks[topic]

    def on_events_removed(self, topic: str, first: int, why: str) -> None:
        track, lost = self.track(topic), self.progress.lost
        self.progress.remove(track, first, why)
        if self.progress.lost > lost:
            self.dispatcher.drop_lost()

    def on_topic_deleted(self, topic: str) -> None:
        """If it comes again, its places begin anew."""
        self._generation += 1
        self.progress.drop(self.track(topic))
        self.dispatcher.drop_lost()

    def mark_restored(self, generation: int) -> None:
        """Members may have begun any of its events, and others at places that will now be given again."""
        self._generation = generation
        for track in self.progress.tracks.values():
            track.generation, track.dispatched = generation, track.end

    def record_keys(self) -> Iterator[str]:
        """Of all records that it may have."""
        progress = self.progress
        tried = [(topic, place) for topic, track in progress.tracks.items() for place in track.attempts]
        yield self.name
        yield from (f"{self.name} {topic}" for topic in (*progress.tracks, *progress.changed_topics))
        yield from (f"{self.name} {topic} {place}" for topic, place in (*tried, *progress.changed_attempts))

    def take_changes(self, now: float, wall: float) -> Iterator[tuple[str, Any]]:
        """The records that are others than at the last call, by key. None: it goes."""
        progress = self.progress
        head = {
            "patterns": self.patterns,
            "inOrder": self.dispatcher.in_order,
            "generation": self._generation,
            "members": list(self.dispatcher.members),
            "dead": self.dead_count,
            "accepted": self.accepted_loss,
            "durable": self.durability_rules,
            "bypassed": self.bypassed,
            "lost": progress.lost,
            "losses": list(map(list, progress.losses)),
        }
        if head != self._written:
            self._written = head
            yield self.name, head
        changed, retried, progress.changed_topics, progress.changed_attempts = (
            progress.changed_topics,
            progress.changed_attempts,
            {},
            {},
        )
        for topic in changed:
            track = progress.tracks.get(topic)
            yield (
                f"{self.name} {topic}",
                track and [track.generation, list(track.settled.edges), track.end, track.dispatched],
            )
        for topic, place in retried:
            tried = progress.tracks[topic].attempts.get(place) if topic in progress.tracks else None
            yield f"{self.name} {topic} {place}", tried and list(tried._replace(due=tried.due - now + wall))


def restore(
    records: Mapping[str, Any], rules: GroupRules, now: float, wall: float
) -> list[tuple[ConsumerGroup, list[str]]]:
    """All names, each with the members to `Dealer.expect` once its tracks have grown to what the store has."""
    names: dict[str, ConsumerGroup] = {}
    for key in sorted(records):
        match key.split(), records[key]:
            case [name], head:
                one = names[name] = ConsumerGroup(
                    name, head["patterns"], rules, head["generation"], in_order=head["inOrder"]
                )
                one.dead_count, one.progress.lost, one.accepted_loss = head["dead"], head["lost"], head["accepted"]
                one.durability_rules, one.bypassed = head.get("durable"), head.get("bypassed", False)
                one.progress.losses.extend(Loss(*loss) for loss in head["losses"])
            case [name, topic], [generation, edges, end, dealt]:
                names[name].progress.add(TopicProgress(topic, generation, IndexRanges(edges), end, dealt))
            case [name, topic, place], [tries, due, delay, why]:
                rest = min(due - wall, delay)  # the clock may have been set back
                names[name].progress.fail(names[name].track(topic), int(place), Attempts(tries, now + rest, delay, why))
    return [(one, records[name]["members"]) for name, one in names.items()]
