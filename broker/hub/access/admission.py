"""Decides which NodeIds the hub admits, from the config's lists and the invites and bans that administrators add.

The changes made at run time are an :class:`AdmissionState`. It holds invites only as hashes, so that reading the file
does not let anybody join. With a data directory a change is written to disk before it takes effect; only a ban takes
effect first.

The transport holds the resulting allow and deny sets, so a refused handshake runs no Python. While unspent invites
exist, it lets unknown NodeIds complete the handshake, and gate.py handles them until they present an invite.
"""

from __future__ import annotations

import hmac
import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, Protocol

import orjson

from broker.config import HubConfig, scope_name
from broker.errors import ConfigError, ExecutionFailed, ValidationFailed
from broker.hub.component import Component
from broker.hub.data_dir import admin_key_path
from broker.protocol.access import bans
from broker.protocol.access.bans import Bans
from broker.protocol.access.invites import invite_hash
from broker.protocol.access.policy import ADMIN, MAX_ENTRIES, Permissions, Policy, Scope
from broker.protocol.wire import CLUSTER_SCOPE
from broker.runtime.clock import Alarm, Clock
from broker.runtime.files import write_atomically
from broker.runtime.identity import check_node_ids
from broker.transport import Transport

__all__ = ["Admission", "AdmissionState", "Invite", "Membership", "SharedInvites", "read_admissions"]

log = logging.getLogger("broker.hub")

FILE: Final = "admissions.json"
SECRET_BYTES: Final = 32
DEFAULT_TTL: Final = 86_400.0
"""Default number of seconds after which an unused invite expires."""
MAX_TTL: Final = 31_536_000.0
MAX_INVITES: Final = 1_000
"""Maximum number of unspent invites. The secret that a new peer presents is compared with each of them, which takes 0.2
ms at this limit."""
MAX_SHARED_INVITES: Final = 10 * MAX_INVITES
"""Maximum number of unspent invites including those of other hubs, which each may have reached the limit alone."""
MAX_ENDED_INVITES: Final = 1_000
"""Maximum number of spent and expired invites that are remembered, so that a refusal can say which it was."""
MAX_SCOPES: Final = 64
"""Maximum number of scopes (named sets of permissions) that can be granted by one invite."""
MAX_CACHED_PERMISSIONS: Final = 1_000
"""Maximum number of distinct sets of scopes whose permissions are cached."""

HUB_PERMISSIONS: Final = Permissions((CLUSTER_SCOPE,), (), everything=True)

_HEX_64: Final = re.compile(r"[0-9a-f]{64}")
"""Matches a NodeId or a SHA-256 hash in lower-case hex."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Invite:
    """An unspent invite. ``hash`` is the SHA-256 of its secret in hex, and ``expires`` is in Unix seconds."""

    hash: str
    scopes: tuple[str, ...] = ()
    expires: float = 0.0


class InvitedNode(NamedTuple):
    """The scopes (named sets of permissions) that a NodeId received by redeeming an invite.

    ``version`` grows with each invite that the NodeId redeems; it is 0 in entries from hubs that record no versions.
    When two hubs disagree, the greater tuple wins. That is the later entry if one hub knew the other's, and otherwise
    an arbitrary one that is the same at every hub.
    """

    version: int
    scopes: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmissionState:
    """The admissions, bans and unspent invites made at run time, as stored in ``admissions.json``."""

    admitted: Mapping[str, InvitedNode] = field(default_factory=dict)
    bans: Bans = field(default_factory=dict)
    """A counter (version) for each NodeId that is or was banned. Each ban or unban raises it, so an odd value means
    banned (protocol/access/bans.py)."""
    invites: tuple[Invite, ...] = ()
    ended: Mapping[str, float | None] = field(default_factory=dict)
    """The hashes of the latest invites that can no longer be used, oldest first. Each has its expiry in Unix seconds,
    or None if it was spent."""


class Membership(NamedTuple):
    """The lists from which a hub answers its relays. ``invites`` has each hash with its expiry, or None if spent."""

    members: list[str]
    banned: list[str]
    invites: list[tuple[str, float | None]]


class SharedInvites(Protocol):
    """The store in which the hubs of a cluster agree on which NodeId has spent an invite."""

    @property
    def is_reachable(self) -> bool:
        """Whether the last attempt to store the admissions, bans and invites succeeded."""

    @property
    def is_contested(self) -> bool:
        """Whether another hub may be presented with the same invite."""

    def claim(self, invite: Invite, node_id: str, on_result: Callable[[bool | None], None]) -> bool:
        """Start to spend an invite for a NodeId, and return False if too many are waiting.

        ``on_result`` is called later with True if the NodeId has it, False if another has, and None without an answer.
        """


class Admission(Component):
    """The hub's current access policy, and the invites and bans that change it.

    Args:
        data: Directory in which changes are stored. Without it they are lost when the process ends.
        admins: NodeIds of administrators in addition to those in the config.
        state: Initial state, used instead of reading it from ``data``.
        is_dialled: Returns whether a NodeId has a connection that the hub has dialled.
        on_change: Called after each change, with the connections that the transport closed because of it.
    """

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
        is_dialled: Callable[[str], bool] = lambda _node_id: False,
        on_change: Callable[[list[int]], None] = lambda _ended: None,
    ) -> None:
        self._data, self._transport, self._clock, self._rng = config.data, transport, clock, rng
        self._is_dialled, self._on_change = is_dialled, on_change
        self._path = data / FILE if data is not None else None
        self._extra_admins = frozenset(admins)
        self.rules = _rules_of(config)
        """The part of the policy that comes from the config. It is replaced only by one that differs."""
        self._sorted_lists: tuple[list[str], list[str]] | None = None
        """Cache of the admitted and the banned NodeIds in sorted order; None until they are next listed."""
        self._state = state or (AdmissionState() if self._path is None else read_admissions(self._path))
        self._permissions: dict[tuple[str, ...], Permissions] = {}
        self._hubs: frozenset[str] = frozenset()
        self._hub_admins: Mapping[str, str] = {}
        self.shared_invites: SharedInvites | None = None
        """Set for a hub on Redis, whose invites work at every hub of its cluster."""
        self._open_claims = 0
        self._draining: list[str] | None = None
        self.on_membership_change: Callable[[], None] = lambda: None
        """Called after each change that may alter `membership`."""
        self._expiry_alarm = Alarm(clock, self._on_expiry)
        self.policy = self._build_policy(self.rules)
        self._schedule_expiry()
        self._update_transport()

    @property
    def durable(self) -> bool:
        return self._path is not None or (self.shared_invites is not None and self.shared_invites.is_reachable)

    @property
    def has_usable_invites(self) -> bool:
        """Whether an unexpired invite exists and the hub is not shutting down."""
        now = self._clock.time()
        return self._draining is None and any(invite.expires > now for invite in self._state.invites)

    def admits(self, node_id: str) -> bool:
        """Return whether a NodeId is allowed to be connected to the hub.

        That is so if the access policy admits it. It is also so if it is not denied, and connected because the hub
        has dialled it.
        """
        return bool(self.policy.admitted(node_id)) or (self._is_dialled(node_id) and node_id not in self.policy.deny)

    def membership(self) -> Membership:
        """Return the NodeIds and invites for which the hub vouches at its relays.

        An open hub vouches for no more than these, or it would open its relays to everybody.
        """
        policy, state = self.policy, self._state
        invites = [*state.ended.items(), *((invite.hash, invite.expires) for invite in state.invites)]
        return Membership([*policy.allow, *policy.admins], list(policy.deny), invites)

    def permissions_of(self, node_id: str) -> Permissions:
        """Return the permissions of a NodeId. Hubs of the cluster may do everything."""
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
        """Return a warning if ``scopes`` (names of permission sets) would fail to restrict a NodeId, and otherwise
        None.

        That happens when the config defines no scopes, because every NodeId may then do everything.
        """
        names = set(scopes)
        if self.rules.scopes or not names or not names.isdisjoint((ADMIN, CLUSTER_SCOPE)):
            return None
        return (
            f"the hub's config defines no scopes, so a NodeId with the scope {min(names)!r} may call, offer, publish "
            f"and subscribe to everything; to restrict it, add [access.scopes.{min(names)}] and send the hub SIGHUP"
        )

    def log_warnings(self) -> None:
        """Log warnings about access rules of this hub that may surprise its operator."""
        state = self._state
        has_admin = self.rules.admins or (self._extra_admins and self._data is None)
        if not (self.rules.open or self.policy.allow or has_admin or self.has_usable_invites):
            log.warning(
                "this hub admits nobody%s: start it with --open, list NodeIds in admission.allow, or %s",
                *(
                    (" but its administrator", f"run `broker invite TICKET --key {admin_key_path(self._data)}`")
                    if self._data is not None
                    else ("", "start it with --data and run `broker invite`")
                ),
            )
        holders: Iterable[InvitedNode | Invite] = (*state.admitted.values(), *state.invites)
        if warning := next(filter(None, (self.scope_warning(one.scopes) for one in holders)), None):
            log.warning("%s", warning)

    def drain(self, node_ids: list[str]) -> None:
        """Refuse connections from all NodeIds except ``node_ids``, which are already connected, until the hub stops."""
        self._draining = node_ids
        self._apply()

    def stop(self) -> None:
        self._expiry_alarm.cancel()

    # Synchronisation with the other hubs of the cluster.

    def trust_hubs(self, hubs: Iterable[str], admins: Mapping[str, str]) -> None:
        """Set the NodeIds of the cluster's other hubs, which are admitted with all permissions. ``admins`` has, by hub,
        the NodeId of its ``admin.key``, which is an administrator here too unless that hub is denied."""
        if (trusted := (frozenset(hubs), admins)) != (self._hubs, self._hub_admins):
            self._hubs, self._hub_admins = trusted
            self._apply()

    def shared_state(self) -> dict[str, Any]:
        """Return the admissions and bans in the form that is sent to the other hubs of the cluster. Invites are
        included only if Redis can decide who has spent one."""
        state, is_shared = self._state, self.shared_invites is not None
        invites = self._usable_invites() if is_shared else ()
        return {
            "admitted": {node_id: list(one.scopes) for node_id, one in state.admitted.items()},
            "admissions": _versions(state.admitted),
            "banned": sorted(bans.banned(state.bans)),
            "bans": dict(state.bans),
            "invites": {one.hash: {"scopes": list(one.scopes), "expires": one.expires} for one in invites},
            "spent": [key for key in state.ended if self.is_spent(key)] if is_shared else [],
        }

    def merge(self, detail: Mapping[str, Any]) -> bool:
        """Merge the admissions, bans and invites that another hub sent, and return whether anything changed.

        A ban of one of the cluster's hubs is ignored. Raises ValueError if ``detail`` is malformed or exceeds the
        limits.
        """
        state = self._state
        admitted = dict(state.admitted)
        for node_id, one in _parse_admitted(detail["admitted"], detail.get("admissions", {})).items():
            if node_id not in admitted or (one.version and one > admitted[node_id]):
                admitted[node_id] = one
        received = bans.received_versions(state.bans, detail["banned"], detail.get("bans"))
        received = {_parse_node_id(one): number for one, number in received.items() if one not in self._hubs}
        merged = bans.merge(state.bans, received, MAX_ENTRIES)
        state = replace(state, admitted=admitted, bans=merged)
        if self.shared_invites is not None:
            state = self._with_invites(state, detail.get("invites", {}), frozenset(detail.get("spent", ())))
        if len(state.admitted) > MAX_ENTRIES:
            raise ValueError(f"more than {MAX_ENTRIES} NodeIds are admitted")
        if state == self._state:
            return False
        self._apply_or_roll_back(state)
        try:
            self._save(state)
        except ExecutionFailed as error:
            log.error("admissions and bans from another hub are in effect, but could not be saved: %s", error)
        return True

    def _with_invites(self, state: AdmissionState, rows: Mapping[str, Any], spent: frozenset[str]) -> AdmissionState:
        """Return ``state`` with another hub's usable invites added, and without those that it knows to be spent."""
        now, known = self._clock.time(), {one.hash for one in state.invites}.union(state.ended, spent)
        received = (_parse_invite({**row, "hash": key}) for key, row in rows.items() if key not in known)
        new = [one for one in received if one.expires > now]
        ended = {one.hash: None for one in state.invites if one.hash in spent}
        if not new and not ended:
            return state
        expired = {one.hash: one.expires for one in state.invites if one.expires <= now}
        rest = [one for one in state.invites if one.hash not in ended and one.hash not in expired]
        return replace(state, invites=(*rest, *new)[:MAX_SHARED_INVITES], ended=self._with_ended({**expired, **ended}))

    def is_spent(self, invite_hash: str) -> bool:
        """Return whether this hub remembers that the invite with this hash was spent."""
        return self._state.ended.get(invite_hash, 0.0) is None

    def _usable_invites(self) -> tuple[Invite, ...]:
        now = self._clock.time()
        return tuple(invite for invite in self._state.invites if invite.expires > now)

    # Changes.

    def check_rules(self, config: HubConfig) -> Policy:
        """Return the rules of a config for `use_rules`. Raise ConfigError if a list would exceed its limit together
        with the admissions and bans made at run time."""
        rules = _rules_of(config)
        self._build_policy(rules)
        return rules

    def use_rules(self, rules: Policy) -> None:
        """Replace the rules that come from the config. The invites, admissions and bans made at run time stay."""
        if rules == self.rules:
            return
        self.rules = rules
        self._apply()

    def create_invite(self, scopes: tuple[str, ...], ttl: float) -> tuple[str, float]:
        """Create an invite that is usable for ``ttl`` seconds. Return its secret and its expiry in Unix seconds."""
        for scope in scopes:
            self._check_scope(scope)
        if not 0 < ttl <= MAX_TTL:
            raise ValidationFailed(f"ttl must be more than 0 and at most {MAX_TTL:.0f} seconds, not {ttl:g}")
        now, live = self._clock.time(), self._usable_invites()
        if len(live) >= MAX_INVITES:
            raise ExecutionFailed(
                f"{MAX_INVITES} invites are unspent, which is the limit; wait until some are used or expire"
            )
        secret = self._rng.randbytes(SECRET_BYTES).hex()
        made = Invite(hash=invite_hash(secret), scopes=scopes, expires=now + ttl)
        ended = self._with_ended({one.hash: one.expires for one in self._state.invites if one.expires <= now})
        self._save_and_apply(replace(self._state, invites=(*live, made), ended=ended))
        return secret, made.expires

    def _find_invite(self, node_id: str, secret: object) -> Invite | None:
        """Return the usable invite that has this secret, unless the NodeId is denied."""
        if not isinstance(secret, str) or len(secret) > 2 * SECRET_BYTES or node_id in self.policy.deny:
            return None
        wanted, now, found = invite_hash(secret), self._clock.time(), None
        for invite in self._state.invites:  # no early exit, so that timing reveals nothing
            if hmac.compare_digest(invite.hash, wanted) and invite.expires > now:
                found = invite
        return found

    def needs_claim(self, node_id: str, secret: object) -> bool:
        """Return whether ``secret`` belongs to a usable invite that another hub could also accept. Such an invite must
        go to `claim` instead of `redeem`."""
        shared = self.shared_invites
        if shared is None or not shared.is_contested or self._is_full_for(node_id):
            return False
        return self._find_invite(node_id, secret) is not None

    def claim(self, node_id: str, secret: object, on_done: Callable[[bool], None] = lambda _decided: None) -> bool:
        """Start to redeem an invite for which `needs_claim` is true, and return False if too many are waiting.

        ``on_done`` is called later, with True if the invite is now spent, by this NodeId or by another.
        """
        if (invite := self._find_invite(node_id, secret)) is None or self.shared_invites is None:
            return False

        def on_result(is_granted: bool | None) -> None:
            try:
                if is_granted is False:
                    self._state = self._with_invites(self._state, {}, frozenset([invite.hash]))
                on_done(self._spend(invite, node_id) if is_granted else is_granted is not None)
            finally:
                self._open_claims -= 1
                self._on_change(self._update_transport())

        is_started = self.shared_invites.claim(invite, node_id, on_result)
        self._open_claims += is_started
        return is_started

    def redeem(self, node_id: str, secret: object) -> bool:
        """Admit a NodeId if ``secret`` belongs to an unspent invite, and return whether it did. The invite is then
        spent."""
        return (found := self._find_invite(node_id, secret)) is not None and self._spend(found, node_id)

    def explain_unredeemed(self, node_id: str, secret: object) -> str | None:
        """Return why `redeem` failed although the invite is usable, or None if it is not usable."""
        if self._find_invite(node_id, secret) is None:
            return None
        if self._is_full_for(node_id):
            return f"the invite is valid, but the hub has admitted {MAX_ENTRIES:,} NodeIds, which is its limit"
        return "the invite is valid, but the hub cannot save the admission; see its log"

    def _is_full_for(self, node_id: str) -> bool:
        return node_id not in self._state.admitted and len(self.policy.allow) >= MAX_ENTRIES

    def _spend(self, found: Invite, node_id: str) -> bool:
        state = self._state
        if self._is_full_for(node_id):
            log.error("an invite cannot be used: %d NodeIds are admitted, which is the limit", MAX_ENTRIES)
            return False
        version, scopes = state.admitted.get(node_id, (0, ()))
        decided = InvitedNode(version + 1, found.scopes or scopes)
        rest = tuple(invite for invite in state.invites if invite.hash != found.hash)
        admitted, ended = {**state.admitted, node_id: decided}, self._with_ended({found.hash: None})
        try:
            self._save_and_apply(replace(state, admitted=admitted, invites=rest, ended=ended))
        except ExecutionFailed as error:
            log.error("an invite cannot be used: %s", error)
            return False
        log.info("%s joins with an invite (scopes: %s)", node_id[:10], ", ".join(decided.scopes) or "the default ones")
        return True

    def ban(self, node_id: str) -> bool:
        """Ban a NodeId, and return False if it was already banned.

        If the ban cannot be saved, it still takes effect, and ExecutionFailed is raised.
        """
        if len(self.policy.deny) >= MAX_ENTRIES and node_id not in self.policy.deny:
            raise ExecutionFailed(f"{MAX_ENTRIES} NodeIds are banned, which is the limit")
        decided = bans.set_banned(self._state.bans, node_id, True)
        if decided == self._state.bans:
            return False
        try:
            self._apply_or_roll_back(replace(self._state, bans=decided))
        except ValueError:
            raise ValidationFailed(f"{node_id} is not a NodeId: its digits are not a valid public key") from None
        self._save(self._state)
        return True

    def unban(self, node_id: str) -> bool:
        """Lift the ban of a NodeId, and return False if it was not banned."""
        if node_id in self.rules.deny:
            raise ValidationFailed("this NodeId is denied by the hub's config (admission.deny); remove it there")
        decided = bans.set_banned(self._state.bans, node_id, False)
        if decided == self._state.bans:
            return False
        self._save_and_apply(replace(self._state, bans=bans.trimmed(decided, MAX_ENTRIES)))
        return True

    def _with_ended(self, invites: Mapping[str, float | None]) -> dict[str, float | None]:
        """Return the invites that can no longer be used, with these added and the oldest beyond the limit dropped."""
        return dict([*self._state.ended.items(), *invites.items()][-MAX_ENDED_INVITES:])

    def _save_and_apply(self, state: AdmissionState) -> None:
        """Save new admissions, bans and invites to disk, and then apply them. In this order, a hub that is killed in
        between has not acted on a change that it then forgets."""
        self._save(state)
        before, had_invites, self._state = self._state, self.has_usable_invites, state
        if (state.admitted, state.bans) != (before.admitted, before.bans):
            self._apply()
            return
        self._schedule_expiry()  # only invites changed, so no permissions did; but guests may now be let in
        self.on_membership_change()
        if self.has_usable_invites != had_invites or self.shared_invites is not None:
            self._on_change(self._update_transport())

    def _apply_or_roll_back(self, state: AdmissionState) -> None:
        """Apply new admissions, bans and invites without saving them. Raise ValueError and keep the old ones if a
        NodeId is not a valid key."""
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
        if self.rules.scopes and scope not in self.rules.scopes and scope != CLUSTER_SCOPE:
            raise ValidationFailed(f"the hub's config has no [access.scopes.{scope}]")

    # Applying a change.

    def _build_policy(self, rules: Policy) -> Policy:
        state = self._state
        invited_admins = (node_id for node_id, one in state.admitted.items() if ADMIN in one.scopes)
        hub_admins = (node_id for hub, node_id in self._hub_admins.items() if hub not in rules.deny)
        return replace(
            rules,
            allow=rules.allow.union(state.admitted, self._hubs),
            deny=rules.deny | bans.banned(state.bans),
            admins=rules.admins.union(self._extra_admins, invited_admins, hub_admins),
            nodes=self._scopes_by_node(rules),
        )

    def _apply(self) -> None:
        self.policy = self._build_policy(self.rules)
        self._sorted_lists = None
        self._permissions.clear()
        self._schedule_expiry()
        self._on_change(self._update_transport())
        self.on_membership_change()

    def _update_transport(self) -> list[int]:
        """Give the transport the current allow and deny lists, and return the connections that it closed as
        a result."""
        policy, deny = self.policy, list(self.policy.deny)
        if self._draining is not None:
            return self._transport.admit(open=False, allow=self._draining, deny=deny, draining=True)
        is_open = policy.open or self.has_usable_invites or self._open_claims > 0  # a guest stays for its answer
        return self._transport.admit(open=is_open, allow=[*policy.allow, *policy.admins], deny=deny)

    def _scopes_by_node(self, rules: Policy) -> dict[str, tuple[str, ...]]:
        """Return the names of the scopes (permission sets) of each NodeId: those from the config plus those from its
        invite."""
        nodes = dict(rules.nodes)
        for node_id, one in self._state.admitted.items():
            invited = (scope for scope in one.scopes if scope != ADMIN)  # the policy adds that scope itself
            nodes[node_id] = tuple(dict.fromkeys((*nodes.get(node_id, ()), *invited)))
        return nodes

    def _schedule_expiry(self) -> bool:
        """Set a timer for the expiry of the last invite, after which unknown NodeIds may no longer connect to present
        one. Return False if no unexpired invite exists."""
        self._expiry_alarm.cancel()
        left = max((invite.expires for invite in self._state.invites), default=0.0) - self._clock.time()
        if left > 0:
            self._expiry_alarm.set(self._clock.monotonic() + left)
        return left > 0

    def _on_expiry(self) -> None:
        if not self._schedule_expiry():  # the wall clock may have been changed since the alarm was set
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
            "ended_invites": state.ended,
        }
        try:
            write_atomically(self._path, orjson.dumps(content, option=orjson.OPT_INDENT_2) + b"\n", mode=0o600)
        except OSError as error:
            raise ExecutionFailed(f"the hub cannot write {self._path.name}: {error.strerror}") from None

    # Listings for hub.admissions.

    def summary(self) -> dict[str, Any]:
        """Return the numbers of admitted NodeIds, bans and invites, the defined scopes, and whether the hub admits
        everybody and stores these changes on disk."""
        counts = {name: len(keys) for name, (keys, _) in self.lists().items()}
        return {
            "open": self.policy.open,
            "durable": self.durable,
            "counts": counts,
            "scopes": sorted(self.rules.scopes),
        }

    def lists(self) -> dict[str, tuple[Sequence[str], Callable[[str], dict[str, Any]]]]:
        """Return the lists of admitted NodeIds, banned NodeIds and invites, for paging.

        Each list is its sorted keys and a function that builds the row of a key, so that a page builds only its own
        rows.
        """
        if self._sorted_lists is None:
            self._sorted_lists = sorted(self.policy.allow | self.policy.admins), sorted(self.policy.deny)
        (admitted, banned), now = self._sorted_lists, self._clock.time()
        live = (one for one in self._state.invites if one.expires > now)
        invites = {f"{one.expires:020.6f} {number:04}": one for number, one in enumerate(live)}

        def admitted_row(node_id: str) -> dict[str, Any]:
            listed = (self.rules.allow, self.rules.admins, self._extra_admins, self._hub_admins.values())
            by = "config" if any(node_id in one for one in listed) else "invite"
            return {"node_id": node_id, "scopes": list(self.policy.scopes_of(node_id)), "by": by}

        def banned_row(node_id: str) -> dict[str, Any]:
            return {"node_id": node_id, "by": "config" if node_id in self.rules.deny else "command"}

        def invite_row(key: str) -> dict[str, Any]:
            return {"scopes": list(invites[key].scopes), "expires": invites[key].expires}

        return {
            "admitted": (admitted, admitted_row),
            "banned": (banned, banned_row),
            "invites": (sorted(invites), invite_row),
        }


def _rules_of(config: HubConfig) -> Policy:
    return Policy(
        open=config.open,
        allow=frozenset(config.admission.allow),
        deny=frozenset(config.admission.deny),
        admins=frozenset(config.admission.admins),
        scopes={name: Scope(**dict(scope)) for name, scope in config.access.scopes.items()},
        nodes=config.access.nodes,
        default=config.access.default,
    )


def read_admissions(path: Path) -> AdmissionState:
    """Read the file in which the hub stores the admissions, bans and invites made at run time. A missing file is an
    empty state.

    A damaged or unreadable file raises ConfigError, because a hub must not start without its bans.
    """
    try:
        value = orjson.loads(path.read_bytes())
        state = AdmissionState(
            admitted=_parse_admitted(
                {node_id: row["scopes"] for node_id, row in value["admitted"].items()}, value.get("admissions", {})
            ),
            bans=_parse_bans(value["banned"], value.get("bans")),
            invites=tuple(map(_parse_invite, value["invites"])),
            ended=_parse_ended(value.get("ended_invites", {})),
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


def _parse_hash(value: str) -> str:
    if not _HEX_64.fullmatch(value):
        raise ValueError("the hash of an invite must be 64 hex digits")
    return value


def _parse_invite(row: Mapping[str, Any]) -> Invite:
    return Invite(hash=_parse_hash(row["hash"]), scopes=_parse_scopes(row["scopes"]), expires=float(row["expires"]))


def _parse_ended(rows: Mapping[str, Any]) -> dict[str, float | None]:
    return {_parse_hash(one): None if expires is None else float(expires) for one, expires in rows.items()}


def _parse_admitted(scopes: Mapping[str, Any], raw_versions: Any) -> dict[str, InvitedNode]:
    versions = bans.parse_versions(raw_versions)
    return {
        _parse_node_id(one): InvitedNode(versions.get(one, 0), _parse_scopes(names)) for one, names in scopes.items()
    }


def _versions(admitted: Mapping[str, InvitedNode]) -> dict[str, int]:
    return {node_id: one.version for node_id, one in admitted.items() if one.version}


def _parse_bans(names: list[Any], stored_versions: Any) -> dict[str, int]:
    """Read the bans stored in ``admissions.json``, and return each NodeId's count of bans and unbans (odd means
    banned).

    ``names`` lists the banned NodeIds. It takes precedence if a manual edit has made it disagree with the counts in
    ``stored_versions``.
    """
    banned = frozenset(map(_parse_node_id, names))
    versions = bans.received_versions({}, names, stored_versions)
    every = {_parse_node_id(one): versions.get(one, 0) for one in (*versions, *names)}
    return {one: version + (version % 2 != (one in banned)) for one, version in every.items()}


def _parse_scopes(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise ValueError("scopes must be a list of names")
    return tuple(value)
