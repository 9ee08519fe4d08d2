"""The realm's secret and the generations of its topics: what a swarm's id is made of, and who its hubs are.

The first hub of a realm makes the secret and keeps it beside its identity; further hubs are given it (joining.py). A
ban raises the base of all generations: topics that the banned NodeId never knew keep theirs, every other has an id that
it cannot compute. Of two hubs' generations of a topic the higher counts, so hubs that told each other agree. Not
here: who knows which id (protocol/gossip/overlay.py), and what hubs tell each other (links.py).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from random import Random
from typing import Any, Final

import orjson

from broker import _gossip_ext as ext
from broker.errors import ConfigError, TicketError
from broker.keys import check_node_ids, load_or_create, save, write_atomically
from broker.protocol.access.bans import MAX_VERSION
from broker.protocol.ticket import Ticket

__all__ = ["Cluster", "parse_address"]

log = logging.getLogger("broker.hub")

KEY_FILE: Final = "realm.key"
STATE_FILE: Final = "realm.json"
MAX_HUBS: Final = 8
"""Of a realm: each holds a connection to every other."""
MAX_OVERRIDES: Final = 100_000
"""Topics whose generation is told from hub to hub."""


class Cluster:
    """``hub`` is this hub's NodeId, ``others`` the realm's other hubs and where they are."""

    def __init__(
        self,
        secret: bytes,
        hub: str,
        *,
        path: Path | None = None,
        base: int = 1,
        overrides: Mapping[str, int] | None = None,
        others: Iterable[Ticket] = (),
        restored: bool = False,
    ) -> None:
        self.hub = hub
        self.others = {one.node_id: one for one in others if one.node_id != hub}
        self.shares_store = False
        """Its hubs have their histories in one Redis, where each finds what it lacks (hub/sharing/)."""
        self.adopting = False
        """Another hub's generations are being taken over: a ban that comes with them needs none of our own."""
        self._secret, self._path = secret, path
        self._base, self._overrides = base, dict(overrides or {})
        self._restored = self._old = base if restored else 0

    @classmethod
    def load(cls, data: Path | None, hub: str, rng: Random) -> Cluster:
        """The realm of a data directory, made on its first start; without one, a realm for as long as the process."""
        if data is None:
            return cls(rng.randbytes(32), hub)
        restored = (data / KEY_FILE).exists()
        secret = load_or_create(data / KEY_FILE)
        base, kept, others = _read(data / STATE_FILE)
        return cls(secret, hub, path=data / STATE_FILE, base=base, overrides=kept, others=others, restored=restored)

    @classmethod
    def from_message(cls, data: Path | None, hub: str, detail: Mapping[str, Any]) -> Cluster:
        """The realm that another hub has told of (`told`), kept from now on in place of one's own. Its hubs are written
        last: who finds them has the secret too."""
        secret = bytes.fromhex(detail["secret"])
        if data is not None:
            save(data / KEY_FILE, secret)
        realm = cls(secret, hub, path=None if data is None else data / STATE_FILE)
        realm.merge(detail)
        return realm

    @property
    def hubs(self) -> tuple[str, ...]:
        """The NodeIds that may sign for authors who cannot gossip."""
        return (self.hub, *self.others)

    @property
    def has_other_hubs(self) -> bool:
        """Whether there are other hubs, or have been."""
        return bool(self.others)

    def add(self, place: Ticket) -> bool:
        """Another hub is there. Whether that is new."""
        if place.node_id == self.hub or self.others.get(place.node_id) == place:
            return False
        if place.node_id not in self.others and len(self.others) >= MAX_HUBS:
            log.error("hub %s is left out: a realm has at most %d others", place.node_id[:10], MAX_HUBS)
            return False
        self.others[place.node_id] = place
        self._save()
        return True

    def to_message(self, own: Ticket, *, secret: bool) -> dict[str, Any]:
        """What another hub is told of generations and hubs; ``secret`` for one that joins."""
        hubs = [own.place(), *(one.place() for one in self.others.values())]
        detail: dict[str, Any] = {"base": self._base, "kept": self._overrides, "hubs": hubs}
        return {**detail, "secret": self._secret.hex()} if secret else detail

    def merge(self, detail: Mapping[str, Any]) -> bool:
        """Takes over what another hub has told. Whether anything is another now. ValueError when it is malformed."""
        base, kept = _parse_generations(detail)
        hubs = [Ticket.at(place) for place in detail["hubs"]][:MAX_HUBS]
        topics = {topic: max(self.generation(topic), kept.get(topic, base)) for topic in (*self._overrides, *kept)}
        most = max(self._base, base)
        before = (self._base, self._overrides, dict(self.others))
        self._base, self._overrides = most, {topic: number for topic, number in topics.items() if number != most}
        for one in hubs:
            if one.node_id != self.hub and (one.addrs or one.relays) and len(self.others) < MAX_HUBS:
                self.others[one.node_id] = one
        changed = before != (self._base, self._overrides, self.others)
        if changed:
            self._save()
        return changed

    def generation(self, topic: str) -> int:
        """The present one."""
        return self._overrides.get(topic, self._base)

    def is_old(self, generation: int) -> bool:
        """Whether it may be from before this process, or a swarm of it is over: then nobody remembers who knew it."""
        return generation <= self._old

    def on_swarm_ended(self, generation: int) -> None:
        """A swarm of it is over, and with it the memory of who knew its id."""
        self._old = max(self._old, generation)

    @property
    def restored(self) -> bool:
        """Whether there was a hub of this realm before this process."""
        return self._restored > 0

    def swarm_id(self, topic: str, generation: int) -> bytes:
        """Who knows it may join."""
        return ext.topic_id(self._secret, topic, generation)

    def rekey(self, overrides: Mapping[str, int]) -> int:
        """A new base, for every topic but ``kept`` (with their generations). It counts even if it cannot be written."""
        self._base = max([self._base, *self._overrides.values()]) + 1
        self._overrides = dict(overrides)
        self._save()
        return self._base

    def _save(self) -> None:
        if self._path is None:
            return
        hubs = [one.place() for one in self.others.values()]
        content = orjson.dumps({"base": self._base, "kept": self._overrides, "hubs": hubs})
        try:
            write_atomically(self._path, content + b"\n", mode=0o600)
        except OSError as error:
            log.error(
                "%s cannot be written (%s): after a restart of the hub a banned NodeId knows the ids of its topics",
                self._path.name,
                error.strerror,
            )


def parse_address(value: Any) -> Ticket | None:
    """Where another hub says that somebody is; None if that cannot be read."""
    try:
        return Ticket.at(value)
    except TicketError:
        return None


def _parse_generations(value: Mapping[str, Any]) -> tuple[int, dict[str, int]]:
    base, kept = value["base"], dict(value["kept"])
    if len(kept) > MAX_OVERRIDES or not all(
        type(number) is int and 0 < number < MAX_VERSION for number in (base, *kept.values())
    ):
        raise ValueError(f"generations are whole numbers from 1 to {MAX_VERSION - 1}")
    return base, kept


def _read(path: Path) -> tuple[int, dict[str, int], list[Ticket]]:
    """A file that cannot be read is no empty one: who was banned would know the ids again."""
    try:
        value = orjson.loads(path.read_bytes())
        base, kept = _parse_generations(value)
        hubs = [Ticket.at(place) for place in value.get("hubs", [])]
        check_node_ids(one.node_id for one in hubs)
        return base, kept, hubs
    except FileNotFoundError:
        return 1, {}, []
    except (OSError, ValueError, LookupError, TypeError, TicketError) as error:
        raise ConfigError(
            f"the realm's generations cannot be read ({error})\nrepair the file or restore it from a backup; without "
            "it banned NodeIds know the ids of topics again",
            file=str(path),
        ) from None
