"""Access to hub and spoke internals for the cluster tests."""

from functools import partial

from broker.hub.cluster.history import HistoryExchange
from broker.hub.spokes.registrations import Registrations
from broker.protocol.ticket import Ticket


def invite_ticket(hub, *scopes):
    """Return a ticket with a new invite to these scopes, as ``broker invite`` does."""
    secret, _ = hub.router.admission.create_invite(scopes, 60)
    return hub._make_ticket(secret)


def dial(hub, other):
    """Make a hub dial another one, even if they are connected."""
    hub._dials.add_target(Ticket(other.node_id, tuple(other.router.endpoint.addrs())))


def hold_pings(monkeypatch):
    """Keep hubs that start from now on from answering pings. Return a list that gets a function to answer each."""
    held, on_ping = [], Registrations._on_ping
    monkeypatch.setattr(Registrations, "_on_ping", lambda *arguments: held.append(partial(on_ping, *arguments)))
    return held


def hold_greetings(monkeypatch, hub):
    """Let a hub accept registrations without answering, as on a slow line. Return a list like `hold_pings`."""
    held, send = [], hub.router.registrations._send_registration

    def answer(*arguments):
        send(*arguments)
        hub.router.flush_all()

    monkeypatch.setattr(hub.router.registrations, "_send_registration", lambda *all: held.append(partial(answer, *all)))
    return held


def send_away(hub, node_id, target):
    """Tell a spoke to move to another hub, as a rebalance does."""
    [peer] = hub.router.sessions.open_peers(node_id)
    hub.router.sessions.send(peer, "hub.leaving", {"hubs": [target.node_id]})
    hub.router.flush_all()


def knows_hub(spoke, hub):
    """Return whether a spoke has a hub's address, and so can fail over to it."""
    return hub.node_id in spoke._link.hubs


def send_control(spoke, type, detail):
    spoke._link.control(type, detail)


def has_history_report(hub):
    """Return whether another hub has told this one which history it lacks."""
    return bool(hub.router.links._history._losses)


def before_history_report(monkeypatch, callback):
    """Call ``callback`` whenever a hub is about to apply another hub's history report."""
    inherit = HistoryExchange._inherit

    def observed(*arguments):
        callback()
        inherit(*arguments)

    monkeypatch.setattr(HistoryExchange, "_inherit", observed)
