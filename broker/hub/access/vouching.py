"""Lets a hub's members and invites use its relays, by answering the relays' questions (docs/decisions/0024)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.hub.access.admission import Admission
from broker.protocol.access.admissions import Change
from broker.protocol.access.invites import RelayGrounds
from broker.protocol.relay_ticket import relay_secrets

__all__ = ["hub_grounds", "vouching"]


def hub_grounds(config: HubConfig) -> RelayGrounds:
    """Return the grounds on which a hub asks its relays to admit it: the secrets of their tickets."""
    return RelayGrounds(relay_secrets=list(relay_secrets(config.relays).values()))


@contextmanager
def vouching(endpoint: ext.Endpoint, admission: Admission) -> Iterator[ext.Voucher]:
    """Vouch at the endpoint's relays for those whom ``admission`` admits by name or by invite, and follow its
    changes."""
    voucher = ext.Voucher(endpoint, *admission.membership())

    def on_change(change: Change) -> None:
        has_new_rules = not change
        if has_new_rules or change.bans:  # somebody may have ceased to be a member
            voucher.update(*admission.membership())
            return
        # Members come first, or the relays would disconnect the device that has just spent its invite.
        voucher.add(list(change.admitted))
        if change.invites is not None:
            voucher.set_invites(admission.vouched_invites())

    admission.add_listener(on_change)
    try:
        yield voucher
    finally:
        voucher.close()
