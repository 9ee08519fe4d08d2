"""The state that the hubs of a cluster share: their addresses, and what they need to compute gossip swarm ids.

The id of a topic's swarm derives from the cluster's secret and a counter, the topic's *generation*. The first hub
creates the secret and stores it beside its key; further hubs receive it (cluster/joining.py). Alternatively, every hub
has it in its config.

A ban raises the default (base) generation, which gives topics new ids that the banned NodeId cannot compute. Topics
whose id it never knew keep their old generation, as *overrides*. When two hubs differ, the higher generation wins, so
hubs agree once they have exchanged their state (cluster/links.py).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import orjson

from broker import _gossip_ext as ext
from broker.errors import ConfigError, TicketError
from broker.protocol.access.bans import MAX_VERSION
from broker.protocol.ticket import Ticket
from broker.runtime.files import write_atomically
from broker.runtime.identity import check_node_ids, load_server_key, save

__all__ = ["CLUSTER_IS_FULL", "MAX_ADMINS", "MAX_HUBS", "MAX_OVERRIDES", "Cluster", "can_be_dialled", "parse_address"]

log = logging.getLogger("broker.hub")

KEY_FILE: Final = "realm.key"
STATE_FILE: Final = "realm.json"
MAX_HUBS: Final = 8
"""The most other hubs that a hub knows in its cluster; it holds a connection to each."""
CLUSTER_IS_FULL: Final = f"the cluster has {MAX_HUBS + 1} hubs already, which is the limit"
MAX_DEPARTED: Final = 100
"""Maximum number of departed hubs that a hub remembers, so that other hubs' lists do not bring them back."""
MAX_ADMINS: Final = 1_000
"""Maximum number of hubs whose ``admin.key`` is valid in the cluster. Beyond it, the oldest keys are dropped."""
MAX_OVERRIDES: Final = 100_000
"""Maximum number of per-topic generations (counters from which gossip swarm ids derive) that a hub accepts from another
hub."""


class HubAdmin(NamedTuple):
    """The NodeId of one hub's ``admin.key``, and the Unix time of its announcement. The greater tuple wins."""

    version: int
    node_id: str


class Cluster:
    """The state that the hubs of a cluster share. A single hub is a cluster of one.

    ``hub`` is this hub's NodeId, and ``others`` holds the addresses of the other hubs. Several hubs always share a
    Redis (cluster/opening.py).
    """

    def __init__(
        self,
        secret: bytes,
        hub: str,
        *,
        path: Path | None = None,
        base: int = 1,
        overrides: Mapping[str, int] | None = None,
        others: Iterable[Ticket] = (),
        names: Mapping[str, str] | None = None,
        departed: Iterable[str] = (),
        admins: Mapping[str, HubAdmin] | None = None,
        restored: bool = False,
    ) -> None:
        self.hub = hub
        self.others = {one.node_id: one for one in others if one.node_id != hub}
        self.names = dict(names or {})
        """The display names of those other hubs that have one, by NodeId."""
        self.departed = dict.fromkeys(departed)
        """The hubs that have left the cluster, oldest first."""
        self.had_other_hubs = bool(self.departed)
        self.admins = dict(admins or {})
        """The administrator of each hub that has a data directory, including this one and departed ones."""
        self.shares_store = False
        """Whether the hub's store is a log in Redis, which other hubs may share (hub/store/shared_log.py)."""
        self.was_member = False
        """Whether this start has made a single hub of a member, whose store may lack the other members' events."""
        self.adopting = False
        """Whether this hub is currently merging the cluster state that another hub sent.

        A ban in that state normally comes with new gossip swarm ids, so this hub does not choose its own straight away.
        """
        self.secret = secret
        self._path = path
        self._base = base
        self._overrides = dict(overrides or {})
        self._old = base if restored else 0

    @classmethod
    def load(cls, data: Path | None, hub: str, rng: Random) -> Cluster:
        """Load the cluster state from a data directory, creating it on the first start. Without a directory it is not
        stored."""
        if data is None:
            return cls(rng.randbytes(32), hub)
        restored = (data / KEY_FILE).exists()
        secret = load_server_key(data / KEY_FILE, data)
        return cls(secret, hub, path=data / STATE_FILE, restored=restored, **_read(data / STATE_FILE))

    @classmethod
    def with_secret(cls, data: Path | None, hub: str, secret: bytes) -> Cluster:
        """Load the state of the cluster that has this secret. It replaces the state of a hub that has run alone.

        Raises:
            ConfigError: The data directory lists other hubs, and has another secret.
        """
        if data is None:
            return cls(secret, hub)
        path = data / STATE_FILE
        if (data / KEY_FILE).exists():
            stored = cls(load_server_key(data / KEY_FILE, data), hub, path=path, restored=True, **_read(path))
            if stored.secret == secret:
                return stored
            if stored.others:
                raise ConfigError(
                    f"{data} belongs to a cluster with another secret\nset cluster.secret to the content of "
                    f"{data / KEY_FILE}, or delete that file to leave its cluster",
                    key="cluster.secret",
                )
        cluster = cls(secret, hub, path=path)
        cluster.save()  # first, so that the former cluster's hubs are never stored beside the new secret
        save(data / KEY_FILE, secret)
        return cluster

    @classmethod
    def from_message(cls, data: Path | None, hub: str, detail: Mapping[str, Any]) -> Cluster:
        """Build the cluster state from another hub's `to_message`, and store it in place of this hub's own.

        The list of hubs is written last, so a directory that has it also has the secret.
        """
        secret = bytes.fromhex(detail["secret"])
        if data is not None:
            save(data / KEY_FILE, secret)
        cluster = cls(secret, hub, path=None if data is None else data / STATE_FILE)
        cluster.merge(detail)
        return cluster

    @property
    def hubs(self) -> tuple[str, ...]:
        """The NodeIds that may sign events for publishers that cannot gossip: this hub, the other ones, and those that
        departed last, whose events may still be on their way."""
        return (self.hub, *self.others, *list(self.departed)[-MAX_HUBS:])

    @property
    def has_other_hubs(self) -> bool:
        """Whether events may have been published at other hubs, which may be connected, unreachable or departed."""
        return bool(self.others) or self.had_other_hubs

    def leave(self) -> None:
        """Forget all other hubs and their administrators. The caller must `save` this."""
        self.was_member = bool(self.others)
        self.others = {}
        self.names = {}
        self.departed = {}
        self.had_other_hubs = False
        self.admins = {hub: one for hub, one in self.admins.items() if hub == self.hub}

    def has_room_for(self, node_id: str) -> bool:
        """Return whether a hub is in the cluster already, or can be added."""
        return node_id in self.others or len(self.others) < MAX_HUBS

    def add(self, address: Ticket) -> bool:
        """Record another hub's address, and return whether that changed anything."""
        if address.node_id == self.hub or self.others.get(address.node_id) == address:
            return False
        if not self.has_room_for(address.node_id):
            log.error("hub %s is not added: %s", address.node_id[:10], CLUSTER_IS_FULL)
            return False
        self.others[address.node_id] = address
        self.departed.pop(address.node_id, None)
        self.save()
        return True

    def update_members(self, running: Iterable[Ticket], departed: Iterable[str]) -> bool:
        """Remove departed hubs and record the addresses of running ones. Return whether that changed anything."""
        gone = [node_id for node_id in departed if self.others.pop(node_id, None) is not None]
        if gone:
            self.had_other_hubs = True
            self.departed = dict.fromkeys([*self.departed, *gone][-MAX_DEPARTED:])
            self.names = {hub: name for hub, name in self.names.items() if hub in self.others}
            self.save()
        added = [one for one in running if self.has_room_for(one.node_id) and self.add(one)]
        return bool(gone or added)

    def set_admin(self, node_id: str, now: float) -> None:
        """Record the NodeId of this hub's ``admin.key``. It replaces an earlier one throughout the cluster."""
        known = self.admins.get(self.hub, HubAdmin(0, ""))
        if known.node_id != node_id:
            self.admins[self.hub] = HubAdmin(max(int(now), known.version + 1), node_id)

    def _merge_admins(self, received: Mapping[str, HubAdmin]) -> None:
        admins = dict(self.admins)
        own = self.admins.get(self.hub)
        for hub, one in received.items():
            admins[hub] = max(one, admins.get(hub, one))
        if own is not None and admins[self.hub].node_id != own.node_id:  # a key that this hub had earlier
            admins[self.hub] = HubAdmin(admins[self.hub].version + 1, own.node_id)
        self.admins = dict(sorted(admins.items(), key=lambda row: (row[1], row[0]))[-MAX_ADMINS:])

    def set_name(self, node_id: str, name: str | None) -> None:
        """Record another hub's display name, so that it is known after a restart while that hub is away."""
        if node_id in self.others and self.names.get(node_id) != name:
            self.names = {hub: one for hub, one in {**self.names, node_id: name}.items() if one is not None}
            self.save()

    def to_message(self, own: Ticket, *, secret: bool) -> dict[str, Any]:
        """Return the payload of the ``hub.realm`` message, which sends this cluster state to another hub.

        It holds the hubs' addresses and administrators, and the generations (counters from which gossip swarm ids
        derive). With ``secret`` it also holds the cluster's secret, for a joining hub.
        """
        hubs = [own.place(), *(one.place() for one in self.others.values())]
        detail: dict[str, Any] = {"base": self._base, "kept": self._overrides, "hubs": hubs, "admins": self._admin_rows}
        return {**detail, "secret": self.secret.hex()} if secret else detail

    @property
    def _admin_rows(self) -> dict[str, list[Any]]:
        return {hub: list(one) for hub, one in self.admins.items()}

    def merge(self, detail: Mapping[str, Any], sender: str | None = None) -> bool:
        """Merge the cluster state of the hub ``sender``, and return whether anything changed. Raises ValueError if it
        is malformed.

        Only the sender's own addresses replace known ones. Those that it has for a third hub may be the older ones.
        A hub that has departed is added again only if it is the sender.
        """
        base, overrides = _parse_generations(detail)
        hubs = [Ticket.at(address) for address in detail["hubs"]][: MAX_HUBS + 1]  # the list includes this hub
        admins = _parse_admins(detail)
        topics = {
            topic: max(self.generation(topic), overrides.get(topic, base)) for topic in (*self._overrides, *overrides)
        }
        before = (self._base, self._overrides, dict(self.others), self.admins)
        self._merge_admins(admins)
        self._base = max(self._base, base)
        self._overrides = {topic: number for topic, number in topics.items() if number != self._base}
        for one in hubs:
            is_known = one.node_id in self.others or one.node_id in self.departed
            accepted = self.has_room_for(one.node_id) and (not is_known or sender in (None, one.node_id))
            if accepted and one.node_id != self.hub and can_be_dialled(one):
                self.others[one.node_id] = one
                self.departed.pop(one.node_id, None)
        changed = before != (self._base, self._overrides, self.others, self.admins)
        if changed:
            self.save()
        return changed

    def generation(self, topic: str) -> int:
        """Return a topic's generation: the counter from which the id of its gossip swarm derives, raised to shut out
        banned NodeIds."""
        return self._overrides.get(topic, self._base)

    def is_old(self, generation: int) -> bool:
        """Return whether the hub may have forgotten which NodeIds know the gossip swarm ids of a generation.

        A generation is the counter from which those secret ids derive. The hub forgets when it restarts or a swarm
        ends.
        """
        return generation <= self._old

    def on_swarm_ended(self, generation: int) -> None:
        """Record that a gossip swarm has ended, so that the hub can no longer tell which NodeIds know its secret id.

        ``generation`` is the counter from which that id was derived.
        """
        self._old = max(self._old, generation)

    def on_state_inherited(self) -> None:
        """Record that earlier hubs may have told NodeIds that this hub does not know the current swarm ids."""
        if self.had_other_hubs:
            self._old = max(self._old, self._base)

    def swarm_id(self, topic: str, generation: int) -> bytes:
        """Compute the secret id of a topic's gossip swarm. Whoever knows the id can join the swarm.

        ``generation`` is a counter that is raised to change the id after a ban.
        """
        return ext.topic_id(self.secret, topic, generation)

    def rekey(self, overrides: Mapping[str, int]) -> int:
        """Give all topics except those in ``overrides`` new gossip swarm ids, which a banned NodeId cannot compute.

        Return the new generation (the counter from which the ids derive). ``overrides`` maps each exempt topic to its
        generation. The change applies even if it cannot be stored.
        """
        self._base = max([self._base, *self._overrides.values()]) + 1
        self._overrides = dict(overrides)
        self.save()
        return self._base

    def save(self) -> None:
        """Write the state to the data directory, if there is one. A failure is logged."""
        if self._path is None:
            return
        hubs = [one.place() for one in self.others.values()]
        state = {"base": self._base, "kept": self._overrides, "hubs": hubs, "names": self.names}
        content = orjson.dumps({**state, "departed": list(self.departed), "admins": self._admin_rows})
        try:
            write_atomically(self._path, content + b"\n", mode=0o600)
        except OSError as error:
            log.error(
                "%s cannot be written (%s): after a restart, banned NodeIds would know their topics' swarm ids again",
                self._path.name,
                error.strerror,
            )


def can_be_dialled(address: Ticket) -> bool:
    """Return whether a hub's entry has an address, a relay or a host name."""
    return bool(address.addrs or address.relays or address.hosts)


def parse_address(value: Any) -> Ticket | None:
    """Parse a node's address from another hub's message, or return None if it is invalid."""
    try:
        return Ticket.at(value)
    except TicketError:
        return None


def _parse_generations(value: Mapping[str, Any]) -> tuple[int, dict[str, int]]:
    base = value["base"]
    overrides = dict(value["kept"])
    if len(overrides) > MAX_OVERRIDES or not all(
        type(number) is int and 0 < number < MAX_VERSION for number in (base, *overrides.values())
    ):
        raise ValueError(f"generations must be integers from 1 to {MAX_VERSION - 1}")
    return base, overrides


def _parse_admins(value: Mapping[str, Any]) -> dict[str, HubAdmin]:
    admins = {hub: HubAdmin(*row) for hub, row in dict(value.get("admins", {})).items()}
    if not all(type(one.version) is int and 0 < one.version < MAX_VERSION for one in admins.values()):
        raise ValueError(f"the versions of administrators must be integers from 1 to {MAX_VERSION - 1}")
    check_node_ids(one.node_id for one in admins.values())
    return admins


def _read(path: Path) -> dict[str, Any]:
    """Read the cluster's state file, and return its content as keyword arguments of `Cluster`.

    An unreadable file raises ConfigError. Treating it as empty would bring back swarm ids that banned NodeIds know.
    """
    try:
        value = orjson.loads(path.read_bytes())
        base, overrides = _parse_generations(value)
        hubs = [Ticket.at(address) for address in value.get("hubs", [])]
        check_node_ids(one.node_id for one in hubs)
        names = {hub: name for hub, name in dict(value.get("names", {})).items() if isinstance(name, str)}
        departed = list(value.get("departed", []))
        check_node_ids(departed)
        state = {"base": base, "overrides": overrides, "others": hubs, "names": names}
        return {**state, "departed": departed, "admins": _parse_admins(value)}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, LookupError, TypeError, TicketError) as error:
        raise ConfigError(
            f"the cluster's state cannot be read ({error})\nrepair the file or restore it from a backup; without "
            "it, banned NodeIds would know the topics' swarm ids again",
            file=str(path),
        ) from None
