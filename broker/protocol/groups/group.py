"""A consumer group's state and its records in the store: one for the group, each topic, and each event that
has failed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from broker.protocol.groups.dispatcher import Dispatcher, GroupRules
from broker.protocol.groups.progress import Attempts, GroupProgress, IndexRanges, Loss, TopicProgress

__all__ = ["KIND", "ConsumerGroup", "restore"]

KIND: Final = "name"
"""The kind of the store's records that belong to consumer groups."""


class ConsumerGroup:
    """The progress and dispatcher of one consumer group, and their conversion to store records.

    ``generation`` is a random number, so that reports meant for an earlier group of the same name match no event.
    """

    def __init__(
        self, name: str, patterns: Sequence[str], rules: GroupRules, generation: int, *, in_order: bool
    ) -> None:
        self.name, self.patterns, self._generation = name, sorted(set(patterns)), generation
        self.progress = GroupProgress()
        self.dispatcher = Dispatcher(self.progress, rules, in_order=in_order)
        self.dead_count = 0
        self.accepted_loss = 0.0
        """The time of the latest data loss in the hub's store that an operator has told this consumer group to
        disregard, or 0.

        Rewinding the group after a loss has the same effect. A new group starts with 0, since it may replace one that
        was lost.
        """
        self.durability_rules: dict[str, bool] | None = None
        """The rules on which topics are durable, as they were when the consumer group last ran, to detect a change.

        They come from `durability.rules_for`, and are None if an earlier release stored the group.
        """
        self.bypassed = False
        """Whether the consumer group may have missed events because its topics were not durable for some time, and no
        operator has accepted that."""
        self._written: dict[str, Any] = {}

    def track(self, topic: str) -> TopicProgress:
        """Return the consumer group's progress in a topic, creating it if necessary."""
        if topic not in self.progress.tracks:
            self.progress.add(TopicProgress(topic, self._generation, IndexRanges()))
        return self.progress.tracks[topic]

    def on_events_removed(self, topic: str, first: int, reason: str) -> None:
        """Record that the store has removed a topic's events before the log index ``first``.

        Those that the consumer group had not finished count as lost.
        """
        track, lost = self.track(topic), self.progress.lost
        self.progress.remove(track, first, reason)
        if self.progress.lost > lost:
            self.dispatcher.drop_lost()

    def on_topic_deleted(self, topic: str) -> None:
        """Forget a deleted topic and count as lost its events that the consumer group had not finished.

        If the topic returns, the positions in its log restart at 0.
        """
        self._generation += 1
        self.progress.drop(self.track(topic))
        self.dispatcher.drop_lost()

    def mark_restored(self, generation: int) -> None:
        """Adjust the consumer group after the hub's store was restored from a backup.

        Its events will be marked as redelivered. Their ids get a new ``generation`` number, which invalidates the ids
        that members still hold: the same log indexes will now be used for other events.
        """
        self._generation = generation
        for track in self.progress.tracks.values():
            track.generation, track.dispatched = generation, track.end

    def record_keys(self) -> Iterator[str]:
        """Yield the keys of all records that the consumer group may have in the store."""
        progress = self.progress
        attempts = [(topic, index) for topic, track in progress.tracks.items() for index in track.attempts]
        yield self.name
        yield from (f"{self.name} {topic}" for topic in (*progress.tracks, *progress.changed_topics))
        yield from (f"{self.name} {topic} {index}" for topic, index in (*attempts, *progress.changed_attempts))

    def take_changes(self, now: float, wall: float) -> Iterator[tuple[str, Any]]:
        """Yield the key and value of each of the consumer group's store records that has changed since the last call.
        None as a value deletes the record."""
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
            "began": progress.began,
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
        for topic, index in retried:
            attempts = progress.tracks[topic].attempts.get(index) if topic in progress.tracks else None
            yield f"{self.name} {topic} {index}", attempts and list(attempts._replace(due=attempts.due - now + wall))


def restore(
    records: Mapping[str, Any], rules: GroupRules, now: float, wall: float
) -> list[tuple[ConsumerGroup, list[str]]]:
    """Rebuild all consumer groups from the store's records, each with the ids of its previous members.

    Pass those ids to `Dispatcher.expect` once the group's progress has caught up with the store.
    """
    groups: dict[str, ConsumerGroup] = {}
    for key in sorted(records):
        match key.split(), records[key]:
            case [name], head:
                group = groups[name] = ConsumerGroup(
                    name, head["patterns"], rules, head["generation"], in_order=head["inOrder"]
                )
                group.dead_count, group.progress.lost = head["dead"], head["lost"]
                group.accepted_loss, group.progress.began = head["accepted"], head.get("began", 0.0)
                group.durability_rules, group.bypassed = head.get("durable"), head.get("bypassed", False)
                group.progress.losses.extend(Loss(*loss) for loss in head["losses"])
            case [name, topic], [generation, edges, end, dispatched]:
                groups[name].progress.add(TopicProgress(topic, generation, IndexRanges(edges), end, dispatched))
            case [name, topic, index], [failures, due, delay, reason]:
                rest = min(due - wall, delay)  # the clock may have been set back
                groups[name].progress.fail(
                    groups[name].track(topic), int(index), Attempts(failures, now + rest, delay, reason)
                )
    return [(group, records[name]["members"]) for name, group in groups.items()]
