"""Who is let in, while the hub runs and across restarts: the config's lists, and what administrators added to them.

State is what was decided live: NodeIds that an invite admitted, NodeIds that are banned, invites not yet spent (as
hashes: who reads the file cannot join). With a data directory it is written before it counts; a ban counts at once.
The extension holds the resulting sets, so that a refused handshake costs no Python. While there are unspent
invites it lets strangers through the handshake; what they are until they bring one is gate.py. Not here: who may ask
for a change (administration.py), what the admitted may do (protocol/access/policy.py).
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import re
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import orjson

from broker.config import HubConfig, scope_name
from broker.errors import ConfigError, ExecutionFailed, ValidationFailed
from broker.hub.component import Component
from broker.keys import admin_key_path, check_node_ids, write_atomically
from broker.protocol.access import bans
from broker.protocol.access.bans import Bans
from broker.protocol.access.policy import ADMIN, MAX_ENTRIES, Permissions, Policy, Scope
from broker.protocol.wire import CLUSTER_SCOPE
from broker.runtime.clock import Alarm, Clock
from broker.transport import Transport

__all__ = ["Admission", "AdmissionState", "Invite", "read_admissions"]

log = logging.getLogger("broker.hub")

FILE: Final = "admissions.json"
SECRET_BYTES: Final = 32
DEFAULT_TTL: Final = 86_400.0
"""Seconds until an invite that nobody used is void."""
MAX_TTL: Final = 31_536_000.0
MAX_INVITES: Final = 1_000
"""Unspent at a time: a guest's secret is compared with each, which takes 0.2 ms then."""
MAX_SCOPES: Final = 64
"""Of one NodeId or invite."""
MAX_CACHED_PERMISSIONS: Final = 1_000
"""Sets of scopes whose decisions are remembered."""

HUB_PERMISSIONS: Final = Permissions((CLUSTER_SCOPE,), (), everything=True)

_HEX_64: Final = re.compile(r"[0-9a-f]{64}")
"""Of a NodeId or a hash."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Invite:
    """``hash`` is the SHA-256 of the secret in hex, ``expires`` Unix seconds."""

    hash: str
    scopes: tuple[str, ...] = ()
    expires: float = 0.0


class InvitedNode(NamedTuple):
    """What an invite has given a NodeId. Of two hubs' decisions the greater counts: that is the later one by whoever
    knew the other, and if neither did, all hubs choose the same. ``number`` is 0 for one that was made without."""

    version: int
    scopes: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmissionState:
    """What was decided while hubs ran."""

    admitted: Mapping[str, InvitedNode] = field(default_factory=dict)
    bans: Bans = field(default_factory=dict)
    """Of those that are banned or were: the numbers of decisions (protocol/access/bans.py)."""
    invites: tuple[Invite, ...] = ()


class Admission(Component):
    """The lists of one hub. ``admins`` are beside the config's. Without ``data`` nothing outlasts the process;
    ``state`` stands for what is there. ``connected``: NodeIds with a connection. ``on_change`` is told after each
    change, with the connections that the transport has ended for it."""

    def __init__(
        self,
        config: HubConfig,
        transport: Transport,
        clock: Clock,
        rng: Random,
        *,
        data: Path | None = None,
        admins: Iterable[str] = (),
        state: AdmissionState | None = None,
        connected: Container[str] = (),
        on_change: Callable[[list[int]], None] = lambda _ended: None,
    ) -> None:
        self._config, self._transport, self._clock, self._rng = config, transport, clock, rng
        self._connected, self._on_change = connected, on_change
        self._path = data / FILE if data is not None else None
        self._admins = frozenset(config.admission.admins).union(admins)
        self._allowed, self._denied = frozenset(config.admission.allow), frozenset(config.admission.deny)
        self._sorted_lists: tuple[list[str], list[str]] | None = None
        """Who is admitted and who is banned, sorted when somebody asks."""
        self._scopes = {name: Scope(**dict(scope)) for name, scope in config.access.scopes.items()}
        self._state = state or (AdmissionState() if self._path is None else read_admissions(self._path))
        self._permissions: dict[tuple[str, ...], Permissions] = {}
        self._hubs: frozenset[str] = frozenset()
        self._draining: list[str] | None = None
        self._expiry_alarm = Alarm(clock, self._on_expiry)
        self.policy = self._build_policy()
        self._schedule_expiry()
        self._update_transport()

    @property
    def durable(self) -> bool:
        return self._path is not None

    @property
    def has_usable_invites(self) -> bool:
        """Whether there are any that can be used now."""
        now = self._clock.time()
        return self._draining is None and any(invite.expires > now for invite in self._state.invites)

    def admits(self, node_id: str) -> bool:
        """Whether it belongs here: the lists say so, or it is here since the hub has dialled it."""
        return bool(self.policy.admitted(node_id)) or (node_id in self._connected and node_id not in self.policy.deny)

    def permissions_of(self, node_id: str) -> Permissions:
        """What a NodeId may do."""
        if node_id in self._hubs:
            return HUB_PERMISSIONS
        scopes = self.policy.scopes_of(node_id)
        if CLUSTER_SCOPE in scopes:
            return HUB_PERMISSIONS
        if (grant := self._permissions.get(scopes)) is None:
            if len(self._permissions) >= MAX_CACHED_PERMISSIONS:
                self._permissions.clear()
            grant = self._permissions[scopes] = self.policy.permissions(scopes)
        return grant

    def scope_warning(self, scopes: Iterable[str]) -> str | None:
        """Return a warning if ``scopes`` look like a restriction but are none, because the config defines no scopes."""
        names = set(scopes)
        if self._scopes or not names or not names.isdisjoint((ADMIN, CLUSTER_SCOPE)):
            return None
        return (
            f"the hub's config defines no scopes, so a NodeId with the scope {min(names)!r} may call, offer, publish "
            f"and subscribe to everything; to restrict it, add [access.scopes.{min(names)}] and restart the hub"
        )

    def log_warnings(self) -> None:
        """Log what an operator may not expect of this hub's access rules. Called once, at the start."""
        config, state = self._config, self._state
        if not (config.open or self.policy.allow or config.admission.admins or self.has_usable_invites):
            log.warning(
                "this hub admits nobody%s: start it with --open, list NodeIds in admission.allow, or %s",
                *(
                    (" but its administrator", f"run `broker invite TICKET --key {admin_key_path(config.data)}`")
                    if config.data is not None
                    else ("", "start it with --data and run `broker invite`")
                ),
            )
        holders: Iterable[InvitedNode | Invite] = (*state.admitted.values(), *state.invites)
        if warning := next(filter(None, (self.scope_warning(one.scopes) for one in holders)), None):
            log.warning("%s", warning)

    def drain(self, node_ids: list[str]) -> None:
        """From now on nobody but these, who are here."""
        self._draining = node_ids
        self._apply()

    def stop(self) -> None:
        self._expiry_alarm.cancel()

    # What other hubs of the realm decide.

    def trust_hubs(self, hubs: Iterable[str]) -> None:
        """These are hubs of this realm, and may do everything that a hub does."""
        if (now := frozenset(hubs)) != self._hubs:
            self._hubs = now
            self._apply()

    def shared_state(self) -> dict[str, Any]:
        """What other hubs of the realm are told."""
        state = self._state
        return {
            "admitted": {node_id: list(one.scopes) for node_id, one in state.admitted.items()},
            "admissions": _versions(state.admitted),
            "banned": sorted(bans.banned(state.bans)),
            "bans": dict(state.bans),
        }

    def merge(self, detail: Mapping[str, Any]) -> bool:
        """Takes over what another hub has told: who is admitted there, and who is banned or is not any more. A hub of
        the realm is not banned by another. Whether anything is another now. ValueError when it is malformed."""
        state = self._state
        admitted = dict(state.admitted)
        for node_id, one in _parse_admitted(detail["admitted"], detail.get("admissions", {})).items():
            if node_id not in admitted or (one.version and one > admitted[node_id]):
                admitted[node_id] = one
        told = bans.received_versions(state.bans, detail["banned"], detail.get("bans"))
        told = {_parse_node_id(one): number for one, number in told.items() if one not in self._hubs}
        merged = bans.merge(state.bans, told, MAX_ENTRIES)
        state = replace(state, admitted=admitted, bans=merged)
        if len(state.admitted) > MAX_ENTRIES:
            raise ValueError(f"more than {MAX_ENTRIES} NodeIds are admitted")
        if state == self._state:
            return False
        self._apply_or_roll_back(state)
        try:
            self._save(state)
        except ExecutionFailed as error:
            log.error("what another hub decided counts, but is not kept: %s", error)
        return True

    # Changes.

    def create_invite(self, scopes: tuple[str, ...], ttl: float) -> tuple[str, float]:
        """The secret of a new invite, and when it expires."""
        for scope in scopes:
            self._check_scope(scope)
        if not 0 < ttl <= MAX_TTL:
            raise ValidationFailed(f"ttl is seconds above 0, at most {MAX_TTL:g}")
        now = self._clock.time()
        live = tuple(invite for invite in self._state.invites if invite.expires > now)
        if len(live) >= MAX_INVITES:
            raise ExecutionFailed(f"{MAX_INVITES} invites are unspent, which is the limit; some expire with time")
        secret = self._rng.randbytes(SECRET_BYTES).hex()
        made = Invite(hash=_hash(secret), scopes=scopes, expires=now + ttl)
        self._save_and_apply(replace(self._state, invites=(*live, made)))
        return secret, made.expires

    def redeem(self, node_id: str, secret: object) -> bool:
        """Whether ``secret`` is an unspent invite's. Then it is spent, durably, and the NodeId is admitted."""
        if not isinstance(secret, str) or len(secret) > 2 * SECRET_BYTES or node_id in self.policy.deny:
            return False
        wanted, now, found = _hash(secret), self._clock.time(), None
        for invite in self._state.invites:  # all of them: the time taken tells nothing
            if hmac.compare_digest(invite.hash, wanted) and invite.expires > now:
                found = invite
        if found is None:
            return False
        state = self._state
        if node_id not in state.admitted and len(self.policy.allow) >= MAX_ENTRIES:
            log.error("an invite cannot be used: %d NodeIds are admitted, which is the limit", MAX_ENTRIES)
            return False
        number, scopes = state.admitted.get(node_id, (0, ()))
        decided = InvitedNode(number + 1, found.scopes or scopes)
        rest = tuple(invite for invite in state.invites if invite is not found)
        try:
            self._save_and_apply(replace(state, admitted={**state.admitted, node_id: decided}, invites=rest))
        except ExecutionFailed as error:
            log.error("an invite cannot be used: %s", error)
            return False
        log.info("%s joins with an invite (scopes: %s)", node_id[:10], ", ".join(decided.scopes) or "the default ones")
        return True

    def ban(self, node_id: str) -> bool:
        """False when it was banned already. It counts even if it cannot be written; then this raises."""
        if len(self.policy.deny) >= MAX_ENTRIES and node_id not in self.policy.deny:
            raise ExecutionFailed(f"{MAX_ENTRIES} NodeIds are banned, which is the limit")
        decided = bans.set_banned(self._state.bans, node_id, True)
        if decided == self._state.bans:
            return False
        try:
            self._apply_or_roll_back(replace(self._state, bans=decided))
        except ValueError:
            raise ValidationFailed("64 hex digits, but no NodeId: no key has them") from None
        self._save(self._state)
        return True

    def unban(self, node_id: str) -> bool:
        """False when it was not banned."""
        if node_id in self._denied:
            raise ValidationFailed("this NodeId is denied by the hub's config (admission.deny), and only there")
        decided = bans.set_banned(self._state.bans, node_id, False)
        if decided == self._state.bans:
            return False
        self._save_and_apply(replace(self._state, bans=bans.trimmed(decided, MAX_ENTRIES)))
        return True

    def _save_and_apply(self, state: AdmissionState) -> None:
        """Durable first: a hub that is killed between the two must not have done what it forgets."""
        self._save(state)
        before, door, self._state = self._state, self.has_usable_invites, state
        if (state.admitted, state.bans) != (before.admitted, before.bans):
            self._apply()
            return
        self._schedule_expiry()  # invites alone: nobody may do anything else than before, and strangers may be let in
        if self.has_usable_invites != door:
            self._on_change(self._update_transport())

    def _apply_or_roll_back(self, state: AdmissionState) -> None:
        """From now on this. ValueError, and nothing has changed, when the extension knows no key for a NodeId in it."""
        before, self._state = self._state, state
        try:
            self._apply()
        except ValueError:
            self._state = before
            self._apply()
            raise

    def _check_scope(self, scope: str) -> None:
        if scope == ADMIN:
            return
        try:
            scope_name(scope)
        except ValueError as error:
            raise ValidationFailed(str(error)) from None
        if self._scopes and scope not in self._scopes and scope != CLUSTER_SCOPE:
            raise ValidationFailed(f"the hub's config has no [access.scopes.{scope}]")

    # What follows from a change.

    def _build_policy(self) -> Policy:
        config, state = self._config, self._state
        return Policy(
            open=config.open,
            allow=self._allowed.union(state.admitted, self._hubs),
            deny=self._denied | bans.banned(state.bans),
            admins=self._admins.union(node_id for node_id, one in state.admitted.items() if ADMIN in one.scopes),
            scopes=self._scopes,
            nodes=self._scopes_by_node(),
            default=config.access.default,
        )

    def _apply(self) -> None:
        self.policy = self._build_policy()
        self._sorted_lists = None
        self._permissions.clear()
        self._schedule_expiry()
        self._on_change(self._update_transport())

    def _update_transport(self) -> list[int]:
        policy, deny = self.policy, list(self.policy.deny)
        if self._draining is not None:
            return self._transport.admit(open=False, allow=self._draining, deny=deny, draining=True)
        return self._transport.admit(
            open=policy.open or self.has_usable_invites, allow=[*policy.allow, *policy.admins], deny=deny
        )

    def _scopes_by_node(self) -> dict[str, tuple[str, ...]]:
        """The config's scopes of each NodeId, and its invite's besides."""
        nodes = dict(self._config.access.nodes)
        for node_id, one in self._state.admitted.items():
            invited = (scope for scope in one.scopes if scope != ADMIN)  # the policy stamps that
            nodes[node_id] = tuple(dict.fromkeys((*nodes.get(node_id, ()), *invited)))
        return nodes

    def _schedule_expiry(self) -> bool:
        """The door closes when the last invite expires. False: it has."""
        self._expiry_alarm.cancel()
        left = max((invite.expires for invite in self._state.invites), default=0.0) - self._clock.time()
        if left > 0:
            self._expiry_alarm.set(self._clock.monotonic() + left)
        return left > 0

    def _on_expiry(self) -> None:
        if not self._schedule_expiry():  # the wall clock may have been set meanwhile
            self._on_change(self._update_transport())

    def _save(self, state: AdmissionState) -> None:
        if self._path is None:
            return
        content = {
            "admitted": {node_id: {"scopes": one.scopes} for node_id, one in state.admitted.items()},
            "admissions": _versions(state.admitted),
            "banned": sorted(bans.banned(state.bans)),
            "bans": state.bans,
            "invites": [{"hash": one.hash, "scopes": one.scopes, "expires": one.expires} for one in state.invites],
        }
        try:
            write_atomically(self._path, orjson.dumps(content, option=orjson.OPT_INDENT_2) + b"\n", mode=0o600)
        except OSError as error:
            raise ExecutionFailed(f"the hub cannot write {self._path.name}: {error.strerror}") from None

    # What is shown.

    def summary(self) -> dict[str, Any]:
        """What the lists are like now."""
        counts = {name: len(keys) for name, (keys, _) in self.lists().items()}
        return {"open": self.policy.open, "durable": self.durable, "counts": counts, "scopes": sorted(self._scopes)}

    def lists(self) -> dict[str, tuple[Sequence[str], Callable[[str], dict[str, Any]]]]:
        """Each list's keys in order, and what makes a row of one: a page does not need them all."""
        if self._sorted_lists is None:
            self._sorted_lists = sorted(self.policy.allow | self.policy.admins), sorted(self.policy.deny)
        (admitted, banned), now = self._sorted_lists, self._clock.time()
        live = (one for one in self._state.invites if one.expires > now)
        invites = {f"{one.expires:020.6f} {number:04}": one for number, one in enumerate(live)}

        def of_admitted(node_id: str) -> dict[str, Any]:
            by = "config" if node_id in self._allowed or node_id in self._admins else "invite"
            return {"node_id": node_id, "scopes": list(self.policy.scopes_of(node_id)), "by": by}

        def of_banned(node_id: str) -> dict[str, Any]:
            return {"node_id": node_id, "by": "config" if node_id in self._denied else "command"}

        def of_invite(key: str) -> dict[str, Any]:
            return {"scopes": list(invites[key].scopes), "expires": invites[key].expires}

        return {
            "admitted": (admitted, of_admitted),
            "banned": (banned, of_banned),
            "invites": (sorted(invites), of_invite),
        }


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode("utf-8", "replace")).hexdigest()


def read_admissions(path: Path) -> AdmissionState:
    """What the last hub left. A file that cannot be read is no empty one: a hub must not forget its bans."""
    try:
        value = orjson.loads(path.read_bytes())
        state = AdmissionState(
            admitted=_parse_admitted(
                {node_id: row["scopes"] for node_id, row in value["admitted"].items()}, value.get("admissions", {})
            ),
            bans=_parse_bans(value["banned"], value.get("bans")),
            invites=tuple(map(_parse_invite, value["invites"])),
        )
        check_node_ids((*state.admitted, *state.bans))
        return state
    except FileNotFoundError:
        return AdmissionState()
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"the hub's admissions cannot be read ({error})\nrepair the file or restore it from a backup; without it "
            "the hub forgets who is banned and who was invited",
            file=str(path),
        ) from None


def _parse_node_id(value: Any) -> str:
    if not isinstance(value, str) or not _HEX_64.fullmatch(value):
        raise ValueError(f"{str(value)[:80]!r} is not a NodeId")
    return value


def _parse_invite(row: Mapping[str, Any]) -> Invite:
    if not _HEX_64.fullmatch(row["hash"]):
        raise ValueError("the hash of an invite is 64 hex digits")
    return Invite(hash=row["hash"], scopes=_parse_scopes(row["scopes"]), expires=float(row["expires"]))


def _parse_admitted(scopes: Mapping[str, Any], known: Any) -> dict[str, InvitedNode]:
    numbers = bans.parse_versions(known)
    return {
        _parse_node_id(one): InvitedNode(numbers.get(one, 0), _parse_scopes(names)) for one, names in scopes.items()
    }


def _versions(admitted: Mapping[str, InvitedNode]) -> dict[str, int]:
    return {node_id: one.version for node_id, one in admitted.items() if one.version}


def _parse_bans(names: list[Any], known: Any) -> dict[str, int]:
    """Of a file, which somebody may have edited: the list is what counts."""
    banned = frozenset(map(_parse_node_id, names))
    numbers = bans.received_versions({}, names, known)
    every = {_parse_node_id(one): numbers.get(one, 0) for one in (*numbers, *names)}
    return {one: number + (number % 2 != (one in banned)) for one, number in every.items()}


def _parse_scopes(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise ValueError("scopes are a list of names")
    return tuple(value)
