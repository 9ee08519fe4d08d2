"""Which of a member's neighbours and contacts the hub names a relay for."""

from broker.protocol.gossip.overlay import LINK_TIMEOUT
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from tests.fuzz.endpoint import FakeEndpoint
from tests.hub.gossip.fleet import MEMBERS, Fleet, node
from tests.hub.gossip.rig import MESSAGE_BYTES

RELAY = "https://relay.example/"


class Network(FakeEndpoint):
    """An endpoint whose ``relayed`` connections have no direct path."""

    def __init__(self, relayed=()):
        super().__init__()
        self.relayed = set(relayed)

    def stats(self, conn):
        if (stats := super().stats(conn)) and conn in self.relayed:
            stats.path = "relay"
        return stats


class FleetWithRelay(Fleet):
    def connect(self, conn, *_capabilities):
        self.endpoint.opened(conn, node(conn))
        self.router.opened(conn, node(conn), True, 0)
        gossip = {"addrs": ["10.0.0.2:1"], "relays": [RELAY], "max": MESSAGE_BYTES}
        detail = {"operations": [], "protocol": 1, "capabilities": GOSSIP_CAPABILITIES, "gossip": gossip}
        self.send_message(conn, "hub.register", name=str(conn), **detail)

    def invite(self):
        self.send_message(MEMBERS[0], "topic.swarm", topic="a", generation=0, joined=False, want=True, pin=True)
        self.run_until(lambda: all(map(self.invitation, MEMBERS)))

    def report(self, conn, **state):
        self.send_message(conn, "topic.swarm", topic="a", generation=self.invitation(conn)["generation"], **state)

    def relays(self, conn):
        """Return the relays in a member's last place, by NodeId: those of its neighbours, and those of its contacts."""
        detail = next(one["detail"] for one in reversed(self.received(conn, "topic.swarm")) if one["detail"]["place"])
        place = detail["place"]
        assigned = {place["parent"], *place["children"], *place["spares"]}
        named = {one["id"]: one["relays"] for one in detail["bootstrap"] if one["id"] != self.endpoint.node_id}
        neighbours = {node_id: relays for node_id, relays in named.items() if node_id in assigned}
        return neighbours, {node_id: relays for node_id, relays in named.items() if node_id not in assigned}


def test_neighbours_get_no_relay_and_the_contacts_for_an_outage_keep_theirs():
    fleet = FleetWithRelay(Network())
    fleet.invite()
    neighbours, contacts = zip(*map(fleet.relays, MEMBERS), strict=True)
    assert {tuple(relays) for named in neighbours for relays in named.values()} == {()}
    assert {tuple(relays) for named in contacts for relays in named.values()} == {(RELAY,)}


def test_both_ends_get_a_relay_if_the_hub_has_no_direct_path_to_one():
    fleet = FleetWithRelay(Network(relayed=[hidden := MEMBERS[-1]]))
    fleet.invite()
    neighbours, _ = fleet.relays(hidden)
    assert neighbours
    for node_id, relays in neighbours.items():
        assert relays == [RELAY]
        assert fleet.relays(int(node_id, 16))[0][node(hidden)] == [RELAY]


def test_members_that_reach_nobody_get_one_more_attempt_with_relays():
    fleet = FleetWithRelay(Network())
    fleet.invite()
    for conn in MEMBERS:
        fleet.report(conn, joined=False, pin=conn == MEMBERS[0])
    fleet.run(LINK_TIMEOUT + 0.2)
    for conn in MEMBERS:
        assert not fleet.invitation(conn)["reserve"]
        assert set(map(tuple, fleet.relays(conn)[0].values())) == {(RELAY,)}


def test_a_member_that_has_linked_gets_no_relay_with_a_new_place():
    fleet = FleetWithRelay(Network())
    fleet.invite()
    fleet.join(pin=True)
    before = fleet.place(last := MEMBERS[-1])["parent"]
    fleet.report(last, joined=True, linked=True)
    fleet.run_until(lambda: fleet.place(last)["parent"] != before)
    assert set(map(tuple, fleet.relays(last)[0].values())) == {()}
