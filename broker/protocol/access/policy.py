"""A hub's access policy: which NodeIds may connect, and what they may do.

Rules:
1. A peer's identity is the NodeId that the transport proved. Nothing that a peer says about itself counts.
2. Admission checks ``deny`` first, then ``admins``, then ``allow``, then ``open``.
3. A connected NodeId may do what the patterns of its scopes allow. One without scopes has the default ones.
   Administrators may do everything. Holders of the predefined scope ``full`` may use every topic and operation, and an
   open hub that defines no scopes gives that to everybody. A scope that is not defined allows nothing.
   The token ``{name}`` in a pattern stands for the NodeId's recorded name. Without one, the pattern matches nothing.
4. A subscription is allowed only if every topic that it can ever match is allowed.
5. The reason for a refusal goes to the log and to the refused peer, so it never says who else is allowed.

Changes to the policy while a hub runs are handled in hub/access/admission.py.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, get_args

from broker.errors import ConfigError
from broker.protocol.topics.patterns import MAX_TOPIC_BYTES, contains
from broker.protocol.wire import CLUSTER_SCOPE

__all__ = [
    "ADMIN",
    "EVERYTHING",
    "FULL",
    "MAX_ADMITTED",
    "MAX_ENTRIES",
    "NAME",
    "Action",
    "Decision",
    "Permissions",
    "Policy",
    "Scope",
    "check_operation_pattern",
    "scope_keys",
    "scope_names",
]

MAX_ENTRIES: Final = 20_000
"""Maximum number of NodeIds in one list of the config, and of all denied ones or administrators."""
MAX_ADMITTED: Final = 60_000
"""Maximum number of NodeIds that invites admit: a fleet of 50,000, its backends, and the devices that were replaced."""
MAX_CACHED_DECISIONS: Final = 4_096
"""Maximum number of decisions that a Permissions object caches for each action. A full cache is cleared."""
MAX_CACHED_DEVICE_DECISIONS: Final = 256
"""That limit for a device with a recorded name, which shares its cache with no other."""
MAX_QUOTED_CHARACTERS: Final = 80
"""Maximum number of characters of a peer's own text that an error message quotes."""
ADMIN: Final = "admin"
"""The name of the scope (permission set) that the hub gives to administrators. A config may not define it."""
FULL: Final = "full"
"""The name of the predefined scope that allows every topic, operation and consumer group, but not administration."""
EVERYTHING: Final = "*"
"""The key under which the predefined `FULL` is held and stored. A config may define a narrower scope of that name,
whose holders must not gain every right at a hub that lacks the definition."""
NAME: Final = "{name}"
"""The token in a scope's pattern that stands for the recorded name of the NodeId that has the scope."""

Action = Literal["call", "offer", "publish", "subscribe", "consume"]

_ACTIONS: Final[tuple[Action, ...]] = get_args(Action)
_PREDEFINED: Final = (ADMIN, EVERYTHING, CLUSTER_SCOPE)
_NODE_ID: Final = re.compile(r"[0-9a-f]{64}")
_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]+|\*")


def check_operation_pattern(pattern: str) -> None:
    """Raise ValueError unless an operation pattern has the syntax of a topic pattern. No names are reserved here."""
    *first, last = pattern.split(".")
    right = all(map(_TOKEN.fullmatch, first)) and (last == ">" or _TOKEN.fullmatch(last))
    if not right or len(pattern) > MAX_TOPIC_BYTES:
        rule = "use tokens joined by dots, '*' for any one token, and a final '>' for the rest"
        raise ValueError(f"{pattern[:MAX_QUOTED_CHARACTERS]!r} is not a pattern: {rule}")


def scope_keys(names: Iterable[str], defined: Collection[str]) -> tuple[str, ...]:
    """Return the keys under which the scopes that a user has named are held, given the scopes of the config."""
    return tuple(EVERYTHING if name == FULL and FULL not in defined else name for name in names)


def scope_names(keys: Iterable[str]) -> tuple[str, ...]:
    """Return the names under which users know the scopes that have these keys."""
    return tuple(dict.fromkeys(FULL if key == EVERYTHING else key for key in keys))


class Decision(NamedTuple):
    """The result of an access check, with its reason. It is true in a condition if access is allowed."""

    allowed: bool
    reason: str

    def __bool__(self) -> bool:
        return self.allowed


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """A named set of permissions: for each action, the patterns of the operations, topics or groups that it allows."""

    call: tuple[str, ...] = ()
    offer: tuple[str, ...] = ()
    publish: tuple[str, ...] = ()
    subscribe: tuple[str, ...] = ()
    consume: tuple[str, ...] = ()

    @property
    def needs_name(self) -> bool:
        return any(NAME in pattern for action in _ACTIONS for pattern in getattr(self, action))

    def patterns(self, action: Action, name: str | None) -> list[str]:
        """Return the patterns that allow an action to a NodeId with this recorded name."""
        return [one.replace(NAME, name or "") for one in getattr(self, action) if name or NAME not in one]


class Permissions:
    """The combined permissions of a set of scopes: which operations and topics their holder may call, offer, publish or
    subscribe to, and which consumer groups it may join. Decisions are cached, so a check on the hot path is one lookup.

    ``scopes`` names those that are in effect, and ``undefined`` the holder's others, which only a denial mentions.
    """

    __slots__ = ("_cache", "_patterns", "everything", "lacks_name", "name", "scopes", "undefined")

    def __init__(
        self,
        scopes: tuple[str, ...],
        allowed: Iterable[Scope],
        *,
        everything: bool = False,
        name: str | None = None,
        undefined: tuple[str, ...] = (),
    ) -> None:
        self.scopes = scopes
        self.undefined = undefined
        self.everything = everything
        self.name = name
        every = tuple(allowed)
        self.lacks_name = name is None and any(scope.needs_name for scope in every)
        self._patterns: dict[Action, tuple[str, ...]] = {
            action: tuple(dict.fromkeys(pattern for scope in every for pattern in scope.patterns(action, name)))
            for action in _ACTIONS
        }
        self._cache: dict[Action, dict[str, bool]] = {action: {} for action in _ACTIONS}

    def may(self, action: Action, name: str) -> bool:
        """Return whether the action is allowed on an operation or topic. For ``subscribe``, ``name`` may be
        a pattern."""
        if self.everything:
            return True
        known = self._cache[action]
        found = known.get(name)
        if found is None:
            if len(name) > MAX_TOPIC_BYTES:
                return False  # too long for an operation or topic, and not worth caching
            if len(known) >= (MAX_CACHED_DEVICE_DECISIONS if self.name else MAX_CACHED_DECISIONS):
                known.clear()
            found = known[name] = contains(self._patterns[action], name)
        return found

    def may_any(self, action: Action) -> bool:
        """Return whether the action is allowed on anything."""
        return self.everything or bool(self._patterns[action])

    def same_as(self, other: Permissions) -> bool:
        """Return whether ``other`` has the same scope names and recorded name, and the same patterns in any order."""
        if (self.scopes, self.everything, self.name) != (other.scopes, other.everything, other.name):
            return False
        return self.everything or all(set(own) == set(other._patterns[key]) for key, own in self._patterns.items())

    def lost_in(self, later: Permissions, action: Action) -> list[str]:
        """Return patterns that cover everything on which these permissions allow an action and ``later`` do not."""
        return [one for one in ((">",) if self.everything else self._patterns[action]) if not later.may(action, one)]

    def check(self, action: Action, name: str) -> str | None:
        """Return the error message if an action is denied, and None if it is allowed."""
        return None if self.may(action, name) else self.denial(action, name)

    def denial(self, action: Action, name: str) -> str:
        """Return the error message for a peer whose action was denied."""
        wanted = f"{action} {name[:MAX_QUOTED_CHARACTERS]!r}"
        holder = f"{self.name}'s" if self.name else "this NodeId's"
        if held := ", ".join((*self.scopes, *self.undefined)):
            parts = [f"{holder} scopes ({held}) do not let it {wanted}"]
        else:
            parts = [f"this NodeId has no scope, and needs one to {wanted}"]
        if self.undefined:
            parts.append(f"this hub's config has no [access.scopes.{self.undefined[0]}]")
        if self.lacks_name:
            parts.append(f"{NAME} in them matches nothing, because it has no recorded name")
        if action == "consume":
            parts.append(f'to let it join that consumer group, add consume = ["{name}"] to its scope')
        return "; ".join(parts)


@dataclass(slots=True, kw_only=True)
class Policy:
    """The lists and scopes that decide who may connect to a hub and what they may do.

    With ``open``, a NodeId that is on no list may connect; by default only listed ones may.
    """

    open: bool = False
    allow: Set[str] = frozenset()
    deny: frozenset[str] = frozenset()
    admins: frozenset[str] = frozenset()
    scopes: Mapping[str, Scope] = field(default_factory=dict)
    nodes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The keys of each NodeId's scopes (permission sets). Having scopes does not admit a NodeId."""
    default: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for key in ("allow", "deny", "admins"):
            setattr(self, key, _node_ids(key, getattr(self, key)))

    def admitted(self, node_id: str) -> Decision:
        """Decide whether a NodeId may connect."""
        if node_id in self.deny:
            return Decision(False, "this NodeId is denied here")
        if node_id in self.admins:
            return Decision(True, "admin")
        if node_id in self.allow:
            return Decision(True, "allowed by name")
        if self.open:
            return Decision(True, "open to everyone")
        return Decision(False, "this NodeId is not on the hub's allow list")

    def is_admin(self, node_id: str) -> bool:
        """Return whether a NodeId is an administrator and is not denied."""
        return node_id in self.admins and node_id not in self.deny

    @property
    def is_unrestricted(self) -> bool:
        """Whether everybody has the scope `FULL`."""
        return self.open and not self.scopes

    def scopes_of(self, node_id: str) -> tuple[str, ...]:
        """Return the keys of a NodeId's scopes, or else the default ones, after `ADMIN` for an administrator."""
        mine = self.effective_scopes(tuple(self.nodes.get(node_id, ())))
        return (ADMIN, *mine) if self.is_admin(node_id) else mine

    def effective_scopes(self, own: tuple[str, ...]) -> tuple[str, ...]:
        """Return the keys of the scopes of a NodeId to which the config and its invite give ``own``."""
        return (*own, EVERYTHING) if self.is_unrestricted else own or self.default

    def is_defined(self, scope: str) -> bool:
        """Return whether a scope's key has a meaning at this hub."""
        return scope in self.scopes or scope in _PREDEFINED

    def permissions(self, scopes: tuple[str, ...], name: str | None = None) -> Permissions:
        """Return the combined permissions of the scopes with these keys, for a NodeId with this recorded name.

        Handlers decide by the names in `Permissions.scopes`, so those leave out a scope that is not defined.
        """
        return Permissions(
            scope_names(filter(self.is_defined, scopes)),
            [self.scopes[one] for one in scopes if one in self.scopes],
            everything=ADMIN in scopes or EVERYTHING in scopes,
            name=name,
            undefined=tuple(one for one in scopes if not self.is_defined(one)),
        )


def _node_ids(key: str, value: Iterable[Any]) -> frozenset[str]:
    if isinstance(value, str):
        raise ConfigError("must be a list of NodeIds, not one string", key=key)
    ids = frozenset(value)
    if len(ids) > MAX_ENTRIES:
        counted = "including those invited or banned at run time"
        raise ConfigError(f"the list has {len(ids)} NodeIds, {counted}, and the limit is {MAX_ENTRIES}", key=key)
    for node_id in ids:
        if not isinstance(node_id, str) or not _NODE_ID.fullmatch(node_id):
            raise ConfigError(f"{str(node_id)[:80]!r} is not a NodeId (64 hex digits, lower case)", key=key)
    return ids
