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
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, Protocol

import orjson

from broker.config import HubConfig, scope_name
from broker.errors import ConfigError, ExecutionFailed, FrameError, ValidationFailed
from broker.hub.component import Component
from broker.hub.data_dir import admin_key_path
from broker.protocol.access import bans
from broker.protocol.access.admissions import MAX_INVITES, AdmissionState, Invite, InvitedNode
from broker.protocol.access.invites import invite_hash
from broker.protocol.access.policy import ADMIN, MAX_ENTRIES, Permissions, Policy, Scope
from broker.protocol.wire import CLUSTER_SCOPE, CloseCode
from broker.runtime.clock import Alarm, Clock
from broker.runtime.files import write_atomically
from broker.runtime.identity import check_node_ids
from broker.transport import Transport

__all__ = ["Admission", "Membership", "SharedInvites", "read_admissions"]

log = logging.getLogger("broker.hub")

FILE: Final = "admissions.json"
SECRET_BYTES: Final = 32
DEFAULT_TTL: Final = 86_400.0
"""Default number of seconds after which an unused invite expires."""
MAX_TTL: Final = 31_536_000.0
MAX_SCOPES: Final = 64
"""Maximum number of scopes (named sets of permissions) that can be granted by one invite."""
MAX_CACHED_PERMISSIONS: Final = MAX_ENTRIES
"""Maximum number of cached permissions. Each set of scopes has its own, and so has each device with a recorded name."""

HUB_PERMISSIONS: Final = Permissions((CLUSTER_SCOPE,), (), everything=True)


class Membership(NamedTuple):
    """The lists from which a hub answers its relays.

    ``invites`` has each hash with its expiry, or None if it is spent, and the number of NodeIds that it admits.
    """

    members: list[str]
    banned: list[str]
    invites: list[tuple[str, float | None, int]]


class SharedInvites(Protocol):
    """The store in which the hubs of a cluster agree on which NodeId has spent an invite."""

    @property
    def is_reachable(self) -> bool:
        """Whether the last attempt to store the admissions, bans and invites succeeded."""

    @property
    def is_contested(self) -> bool:
        """Whether another hub may be presented with the same invite."""

    def claim(self, change: Callable[[AdmissionState], AdmissionState], on_result: Callable[[bool], None]) -> bool:
        """Start to apply ``change`` to the latest state of all hubs, and return False if that is not possible now.

        ``on_result`` is called later: with True once this hub has the result, and with False without an answer.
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
        self.state = state or (AdmissionState() if self._path is None else read_admissions(self._path))
        self._permissions: dict[tuple[tuple[str, ...], str | None], Permissions] = {}
        self._hubs: frozenset[str] = frozenset()
        self._hub_admins: Mapping[str, str] = {}
        self.shared_invites: SharedInvites | None = None
        """Set for a hub on Redis, whose invites work at every hub of its cluster."""
        self._open_claims = 0
        self._draining: list[str] | None = None
        self._listeners: list[Callable[[], None]] = []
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
        return self._draining is None and any(invite.expires > now for invite in self.state.invites)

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
        policy, state = self.policy, self.state
        invites = [(key, expires, 0) for key, expires in state.ended.items()]
        invites += [(one.hash, one.expires, one.uses or 1) for one in state.invites]
        return Membership([*policy.allow, *policy.admins], list(policy.deny), invites)

    def holder_of(self, name: str) -> str | None:
        """Return the NodeId that has a recorded name, even if it is offline or banned, or None if nobody has it."""
        return self.state.holders.get(name)

    def permissions_of(self, node_id: str) -> Permissions:
        """Return the permissions of a NodeId. Hubs of the cluster may do everything."""
        if node_id in self._hubs:
            return HUB_PERMISSIONS
        scopes = self.policy.scopes_of(node_id)
        if CLUSTER_SCOPE in scopes:
            return HUB_PERMISSIONS
        key = scopes, self.state.name_of(node_id)
        if (grant := self._permissions.get(key)) is None:
            if len(self._permissions) >= MAX_CACHED_PERMISSIONS:
                self._permissions.clear()
            grant = self._permissions[key] = self.policy.permissions(*key)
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
        state = self.state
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
        """Return the admissions, names and bans in the form that is sent to the other hubs of the cluster. Invites are
        included only if Redis can decide who has spent one."""
        return self.state.to_message(self._clock.time(), with_invites=self.shared_invites is not None)

    def merge(self, detail: Mapping[str, Any]) -> bool:
        """Merge the `shared_state` of another hub, and return whether anything changed.

        Raises ValueError if ``detail`` is malformed or exceeds the limits.
        """
        is_shared = self.shared_invites is not None
        state = self.state.merged(detail, self._clock.time(), with_invites=is_shared, hubs=self._hubs)
        if state == self.state:
            return False
        self._apply_or_roll_back(state)
        try:
            self._save(state)
        except ExecutionFailed as error:
            log.error("admissions and bans from another hub are in effect, but could not be saved: %s", error)
        return True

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

    def create_invite(self, scopes: tuple[str, ...], ttl: float, uses: int = 0) -> tuple[str, float]:
        """Create an invite that is usable for ``ttl`` seconds. Return its secret and its expiry in Unix seconds.

        With ``uses`` it admits that many devices, and records their names.
        """
        for scope in scopes:
            self._check_scope(scope)
        if not 0 < ttl <= MAX_TTL:
            raise ValidationFailed(f"ttl must be more than 0 and at most {MAX_TTL:.0f} seconds, not {ttl:g}")
        now = self._clock.time()
        if len(self.state.usable_invites(now)) >= MAX_INVITES:
            raise ExecutionFailed(
                f"{MAX_INVITES} invites are unspent, which is the limit; wait until some are used or expire"
            )
        secret = self._rng.randbytes(SECRET_BYTES).hex()
        made = Invite(hash=invite_hash(secret), scopes=scopes, expires=now + ttl, uses=uses)
        self._save_and_apply(self.state.with_invites(now, new=[made]))
        return secret, made.expires

    def withdraw(self, invite_id: str) -> int:
        """End an unspent invite, and return the uses that it had left. The NodeIds that it has admitted stay."""
        now = self._clock.time()
        found = next((one for one in self.state.usable_invites(now) if one.id == invite_id), None)
        if found is None:
            raise ValidationFailed(
                f"this hub has no unspent invite {invite_id}: it is spent, withdrawn or expired, or of another hub"
            )
        left = self.state.uses_left(found)
        self._save_and_apply(self.state.with_invites(now, spent=[found.hash]))
        return left

    def _find_invite(self, state: AdmissionState, node_id: str, secret: object) -> Invite | None:
        """Return the usable invite that has this secret, unless the NodeId cannot redeem it.

        An administrator is no device, so it can connect with a fleet's invite without enrolling.
        """
        if not isinstance(secret, str) or len(secret) > 2 * SECRET_BYTES or node_id in self.policy.deny:
            return None
        wanted, now, found = invite_hash(secret), self._clock.time(), None
        for invite in state.invites:  # no early exit, so that timing reveals nothing
            if hmac.compare_digest(invite.hash, wanted) and invite.expires > now:
                found = invite
        return None if found and found.uses and node_id in self.policy.admins else found

    def _redeemed(self, state: AdmissionState, invite: Invite, node_id: str, name: str | None) -> AdmissionState:
        """Return the state after a NodeId has presented a usable invite. Raises ValueError if it is refused."""
        self._check_room(node_id)
        return state.redeemed(invite, node_id, name, self._clock.time())

    def _check_room(self, node_id: str) -> None:
        if node_id not in self.state.admitted and len(self.policy.allow) >= MAX_ENTRIES:
            raise ValueError(f"the hub has admitted {MAX_ENTRIES:,} NodeIds, which is its limit")

    def _attempt(self, node_id: str, secret: object, name: str | None, state: AdmissionState) -> AdmissionState:
        """Return the state after a NodeId has presented a secret, which is ``state`` itself if it is refused."""
        try:
            invite = self._find_invite(state, node_id, secret)
            return state if invite is None else self._redeemed(state, invite, node_id, name)
        except ValueError:
            return state

    def needs_claim(self, node_id: str, secret: object, name: str | None) -> bool:
        """Return whether ``secret`` would spend an invite that another hub could also accept. Such an invite must go to
        `claim` before `redeem`."""
        shared, state = self.shared_invites, self.state
        return shared is not None and shared.is_contested and self._attempt(node_id, secret, name, state) is not state

    def claim(
        self, node_id: str, secret: object, name: str | None, on_done: Callable[[bool], None] = lambda _decided: None
    ) -> bool:
        """Start to redeem an invite for which `needs_claim` is true, and return False if that is not possible now.

        ``on_done`` is called later, with True if the cluster has admitted or refused the NodeId.
        """
        before = self.state.admitted.get(node_id)

        def on_result(is_decided: bool) -> None:
            try:
                if self.state.admitted.get(node_id) != before:
                    self._log_joined(node_id)
                on_done(is_decided)
            finally:
                self._open_claims -= 1
                if not self._open_claims:
                    self._on_change(self._update_transport())

        change = partial(self._attempt, node_id, secret, name)
        is_started = self.shared_invites is not None and self.shared_invites.claim(change, on_result)
        self._open_claims += is_started
        return is_started

    def redeem(self, node_id: str, secret: object, name: str | None = None) -> bool:
        """Admit a NodeId that calls itself ``name`` if ``secret`` is that of an unspent invite. Return whether it is.

        Raises:
            FrameError: The invite is valid but cannot be used, and the peer lacks admission or a name without it.
        """
        if (invite := self._find_invite(self.state, node_id, secret)) is None:
            return False
        try:
            if (state := self._redeemed(self.state, invite, node_id, name)) is not self.state:
                self._save_and_apply(state)
                self._log_joined(node_id)
            return True
        except (ValueError, ExecutionFailed) as error:
            if invite.uses or not self.policy.admitted(node_id):
                reason = f"not admitted: the invite is valid, but {getattr(error, 'message', error)}"
                raise FrameError(reason, close_code=CloseCode.NOT_ADMITTED) from None
            log.error("an invite cannot be used: %s", error)
            return False

    def _log_joined(self, node_id: str) -> None:
        name, scopes = self.state.name_of(node_id), ", ".join(self.state.admitted[node_id].scopes)
        label = f"{name} ({node_id[:10]})" if name else node_id[:10]
        log.info("%s joins with an invite (scopes: %s)", label, scopes or "the default ones")

    def assign(self, name: str, node_id: str) -> None:
        """Record a NodeId's name. If another has that name, this one is admitted in its place, and that one banned."""
        if node_id in self.policy.deny:
            raise ValidationFailed("this NodeId is banned or denied; lift that first")
        former, own = self.holder_of(name), self.state.name_of(node_id)
        try:
            if former not in (None, node_id) and own is not None:
                raise ValueError(f"this NodeId is the device {own!r}; a replacement for {name!r} needs a new key")
            if former is None and node_id not in self.policy.allow:
                raise ValueError(f"no device has the name {name!r}, and this NodeId is not admitted: invite it instead")
            self._check_room(node_id)
            check_node_ids([node_id])
            state = self.state.assigned(name, node_id)
            if max(len(state.devices), len(self.rules.deny | bans.banned(state.bans))) > MAX_ENTRIES:
                raise ValueError(f"{MAX_ENTRIES:,} NodeIds are named or banned, which is the limit")
        except ValueError as error:
            raise ValidationFailed(str(error)) from None
        self._save_and_apply(state)

    def ban(self, node_id: str) -> bool:
        """Ban a NodeId, and return False if it was already banned.

        If the ban cannot be saved, it still takes effect, and ExecutionFailed is raised.
        """
        if len(self.policy.deny) >= MAX_ENTRIES and node_id not in self.policy.deny:
            raise ExecutionFailed(f"{MAX_ENTRIES} NodeIds are banned, which is the limit")
        decided = bans.set_banned(self.state.bans, node_id, True)
        if decided == self.state.bans:
            return False
        try:
            self._apply_or_roll_back(replace(self.state, bans=decided))
        except ValueError:
            raise ValidationFailed(f"{node_id} is not a NodeId: its digits are not a valid public key") from None
        self._save(self.state)
        return True

    def unban(self, node_id: str) -> bool:
        """Lift the ban of a NodeId, and return False if it was not banned."""
        if node_id in self.rules.deny:
            raise ValidationFailed("this NodeId is denied by the hub's config (admission.deny); remove it there")
        decided = bans.set_banned(self.state.bans, node_id, False)
        if decided == self.state.bans:
            return False
        self._save_and_apply(replace(self.state, bans=bans.trimmed(decided, MAX_ENTRIES)))
        return True

    def _save_and_apply(self, state: AdmissionState) -> None:
        """Save new admissions, bans and invites to disk, and then apply them. In this order, a hub that is killed in
        between has not acted on a change that it then forgets."""
        self._save(state)
        before, had_invites, self.state = self.state, self.has_usable_invites, state
        if (state.admitted, state.devices, state.bans) != (before.admitted, before.devices, before.bans):
            self._apply()
            return
        self._schedule_expiry()  # only invites changed, so no permissions did; but guests may now be let in
        self._on_membership_changed()
        if self.has_usable_invites != had_invites or self.shared_invites is not None:
            self._on_change(self._update_transport())

    def _apply_or_roll_back(self, state: AdmissionState) -> None:
        """Apply new admissions, bans and invites without saving them. Raise ValueError and keep the old ones if a
        NodeId is not a valid key."""
        before, self.state = self.state, state
        try:
            self._apply()
        except ValueError:
            self.state = before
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
        state = self.state
        invited_admins = (node_id for node_id, one in state.admitted.items() if ADMIN in one.scopes)
        hub_admins = (node_id for hub, node_id in self._hub_admins.items() if hub not in rules.deny)
        return replace(
            rules,
            allow=rules.allow.union(state.admitted, self._hubs),
            deny=rules.deny | bans.banned(state.bans),
            admins=rules.admins.union(self._extra_admins, invited_admins, hub_admins),
            nodes=self._scopes_by_node(rules),
        )

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Have a function called after each change that may alter `membership`."""
        self._listeners.append(listener)

    def _on_membership_changed(self) -> None:
        for listener in self._listeners:
            listener()

    def _apply(self) -> None:
        self.policy = self._build_policy(self.rules)
        self._sorted_lists = None
        self._permissions.clear()
        self._schedule_expiry()
        self._on_change(self._update_transport())
        self._on_membership_changed()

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
        for node_id, one in self.state.admitted.items():
            invited = (scope for scope in one.scopes if scope != ADMIN)  # the policy adds that scope itself
            nodes[node_id] = tuple(dict.fromkeys((*nodes.get(node_id, ()), *invited)))
        return nodes

    def _schedule_expiry(self) -> bool:
        """Set a timer for the expiry of the last invite, after which unknown NodeIds may no longer connect to present
        one. Return False if no unexpired invite exists."""
        self._expiry_alarm.cancel()
        left = max((invite.expires for invite in self.state.invites), default=0.0) - self._clock.time()
        if left > 0:
            self._expiry_alarm.set(self._clock.monotonic() + left)
        return left > 0

    def _on_expiry(self) -> None:
        if not self._schedule_expiry():  # the wall clock may have been changed since the alarm was set
            self._on_change(self._update_transport())

    def _save(self, state: AdmissionState) -> None:
        if self._path is None:
            return
        content = orjson.dumps(state.to_file(), option=orjson.OPT_INDENT_2)
        try:
            write_atomically(self._path, content + b"\n", mode=0o600)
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
        (admitted, banned), state = self._sorted_lists, self.state
        live = state.usable_invites(self._clock.time())
        invites = {f"{one.expires:020.6f} {number:04}": one for number, one in enumerate(live)}

        def admitted_row(node_id: str) -> dict[str, Any]:
            listed = (self.rules.allow, self.rules.admins, self._extra_admins, self._hub_admins.values())
            by = "config" if any(node_id in one for one in listed) else "invite"
            row = {"node_id": node_id, "scopes": list(self.policy.scopes_of(node_id)), "by": by}
            return row | ({"name": name} if (name := state.name_of(node_id)) else {})

        def banned_row(node_id: str) -> dict[str, Any]:
            return {"node_id": node_id, "by": "config" if node_id in self.rules.deny else "command"}

        def invite_row(key: str) -> dict[str, Any]:
            one = invites[key]
            return {"scopes": list(one.scopes), "expires": one.expires, "id": one.id, "uses_left": state.uses_left(one)}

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
        state = AdmissionState.from_file(orjson.loads(path.read_bytes()))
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
