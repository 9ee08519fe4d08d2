"""A name as the store keeps it: one record for itself, one for each topic, one for each event with a failed try.

Not here: what it does (dealing.py, progress.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from broker.protocol.groups.dealing import Dealer, Rules
from broker.protocol.groups.progress import Loss, Places, Progress, Track, Tried

__all__ = ["KIND", "Name", "restore"]

KIND: Final = "name"
"""The kind of the store's records that belong to consumer groups."""


class Name:
    """``generation``: a number by chance, so that reports to an earlier name of this spelling name nothing."""

    def __init__(self, name: str, patterns: Sequence[str], rules: Rules, generation: int, *, in_order: bool) -> None:
        self.name, self.patterns, self._generation = name, sorted(set(patterns)), generation
        self.progress = Progress()
        self.dealer = Dealer(self.progress, rules, in_order=in_order)
        self.dead = 0
        self.accepted = 0.0
        """The latest loss of the store that an operator accepted for this group alone, or rewound it after. A new
        group has none: it may be one that was lost."""
        self.durable: dict[str, bool] | None = None
        """The retention rules that it last ran with (`durability.rules_for`); None if an earlier release stored it."""
        self.bypassed = False
        """Whether the group's topics were not durable for some time, and no operator has accepted that."""
        self._written: dict[str, Any] = {}

    def track(self, topic: str) -> Track:
        """Its track in a topic, a new one if it had none."""
        if topic not in self.progress.tracks:
            self.progress.add(Track(topic, self._generation, Places()))
        return self.progress.tracks[topic]

    def removed(self, topic: str, first: int, why: str) -> None:
        track, lost = self.track(topic), self.progress.lost
        self.progress.remove(track, first, why)
        if self.progress.lost > lost:
            self.dealer.sweep()

    def ended(self, topic: str) -> None:
        """If it comes again, its places begin anew."""
        self._generation += 1
        self.progress.drop(self.track(topic))
        self.dealer.sweep()

    def from_backup(self, generation: int) -> None:
        """Members may have begun any of its events, and others at places that will now be given again."""
        self._generation = generation
        for track in self.progress.tracks.values():
            track.generation, track.dealt = generation, track.end

    def records(self) -> Iterator[str]:
        """Of all records that it may have."""
        progress = self.progress
        tried = [(topic, place) for topic, track in progress.tracks.items() for place in track.tried]
        yield self.name
        yield from (f"{self.name} {topic}" for topic in (*progress.tracks, *progress.changed))
        yield from (f"{self.name} {topic} {place}" for topic, place in (*tried, *progress.retried))

    def changes(self, now: float, wall: float) -> Iterator[tuple[str, Any]]:
        """The records that are others than at the last call, by key. None: it goes."""
        progress = self.progress
        head = {
            "patterns": self.patterns,
            "inOrder": self.dealer.in_order,
            "generation": self._generation,
            "members": list(self.dealer.seats),
            "dead": self.dead,
            "accepted": self.accepted,
            "durable": self.durable,
            "bypassed": self.bypassed,
            "lost": progress.lost,
            "losses": list(map(list, progress.losses)),
        }
        if head != self._written:
            self._written = head
            yield self.name, head
        changed, retried, progress.changed, progress.retried = progress.changed, progress.retried, {}, {}
        for topic in changed:
            track = progress.tracks.get(topic)
            yield (
                f"{self.name} {topic}",
                track and [track.generation, list(track.settled.edges), track.end, track.dealt],
            )
        for topic, place in retried:
            tried = progress.tracks[topic].tried.get(place) if topic in progress.tracks else None
            yield f"{self.name} {topic} {place}", tried and list(tried._replace(due=tried.due - now + wall))


def restore(records: Mapping[str, Any], rules: Rules, now: float, wall: float) -> list[tuple[Name, list[str]]]:
    """All names, each with the members to `Dealer.expect` once its tracks have grown to what the store has."""
    names: dict[str, Name] = {}
    for key in sorted(records):
        match key.split(), records[key]:
            case [name], head:
                one = names[name] = Name(name, head["patterns"], rules, head["generation"], in_order=head["inOrder"])
                one.dead, one.progress.lost, one.accepted = head["dead"], head["lost"], head["accepted"]
                one.durable, one.bypassed = head.get("durable"), head.get("bypassed", False)
                one.progress.losses.extend(Loss(*loss) for loss in head["losses"])
            case [name, topic], [generation, edges, end, dealt]:
                names[name].progress.add(Track(topic, generation, Places(edges), end, dealt))
            case [name, topic, place], [tries, due, delay, why]:
                rest = min(due - wall, delay)  # the clock may have been set back
                names[name].progress.fail(names[name].track(topic), int(place), Tried(tries, now + rest, delay, why))
    return [(one, records[name]["members"]) for name, one in names.items()]
