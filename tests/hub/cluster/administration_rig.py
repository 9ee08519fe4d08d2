"""The administrator of a hub in a cluster, and the reasons for which that hub closed connections."""

from __future__ import annotations

from dataclasses import replace

from broker import connect, keys
from broker.protocol.ticket import Ticket


def only(hub):
    """Return a ticket that names no other hub of the cluster."""
    return replace(Ticket.decode(hub.ticket), others=()).encode()


def admin_of(hub, tmp_path):
    return connect(only(hub), name="admin", secret=keys.load(tmp_path / hub.config.name / "admin.key"))


def reasons(output):
    return {hub["name"]: hub["reason"] for hub in output["unanswered"]}
