"""The hub's state machine for a swarm: every subscriber is always served, and no banned node learns the swarm's id."""

from random import Random

import pytest

from broker.protocol.gossip import overlay
from broker.protocol.gossip.overlay import (
    ANSWER_TIMEOUT,
    CLAIM_PAUSE,
    FULL_LINE_TIMEOUT,
    INVITATIONS_PER_TURN,
    LINK_TIMEOUT,
    MIGRATION_TIMEOUT,
    MIN_INVITATION_INTERVAL,
    PLACEMENT_DELAY,
    REJOIN_BACKOFF,
    STALLED_TIME,
    STREAM_OVERLAP,
    Action,
    AllowPeers,
    Invite,
    Member,
    Overlay,
)
from broker.protocol.gossip.policy import FORMING_PAUSE
from broker.protocol.gossip.progress import Lagging
from broker.protocol.gossip.topology import Width
from broker.protocol.messages import SwarmStateMessage

HUB = "hub"


class Swarm:
    """An overlay on a clock, with a record of its effects. The connection N has the NodeId "N"."""

    def __init__(self, count=0, *, mode="hub", inherited=False, join=True, **member):
        self.full_lines = set()
        self.one = Overlay(
            HUB,
            1,
            Random(1).sample,
            inherited=inherited,
            mode=mode,
            width=Width(3, 8),
            is_line_full=self.full_lines.__contains__,
        )
        self.now, self.finished = 0.0, False
        self.invites, self.last, self.places, self.allowed = [], {}, {}, {}
        self.stopped, self.entered, self.dismissed = set(), set(), []
        for peer in range(count):
            self.admit(peer, **member)
        if join:
            self.run(1.1)
            self.join(*range(count))
            self.run(STREAM_OVERLAP)

    def admit(self, peer, *, subscribes=True, node=None, site="", **more):
        self.one.admit(Member(peer, node or str(peer), subscribes, site, **more), self.now)
        self.run()

    def report(self, peer, joined=False, generation=None, **more):
        self.one.on_report(peer, SwarmStateMessage("t", generation or self.one.generation, joined, **more), self.now)
        self.run()

    def join(self, *peers):
        for peer in peers:
            self.report(peer, True, linked=True, parent=self.places[peer].parent if peer in self.places else None)

    def ban(self, *peers):
        self.one.ban(frozenset(map(str, peers)), self.one.generation + 1, self.now)
        self.run(0.1)

    def children(self, peer):
        return [int(child) for child in self.places[peer].children]

    def run(self, seconds=0.0):
        end = self.now + seconds
        self.apply()
        while (due := self.one.next_due()) is not None and due <= end:
            assert due > self.now
            self.now = due
            self.apply()
        self.now = end

    def apply(self):
        for effect in self.one.poll(self.now):
            assert not self.finished, "nothing comes after the end"
            match effect:
                case Invite(peer, _, reserve, place):
                    assert peer in self.one
                    self.invites.append(effect)
                    self.last[peer] = effect
                    self.places.update({peer: place} if place else {})
                    if reserve:
                        self.places.pop(peer, None)
                case AllowPeers(peer, node_ids):
                    self.allowed.setdefault(peer, set()).update(node_ids)
                case Action("stop_stream", peer):
                    assert peer not in self.stopped
                    self.stopped.add(peer)
                case Action("resume_stream", peer):
                    self.stopped.remove(peer)
                case Action("dismiss", peer):
                    self.dismissed.append(peer)
                case Action("join", generation):
                    self.entered.add(generation)
                case Action("leave", generation):
                    self.entered.remove(generation)
                case Action("finish"):
                    self.finished = True


# -- places


def test_invitations_go_out_in_turns_from_the_hub_down():
    swarm = Swarm(100, join=False)
    swarm.run(PLACEMENT_DELAY)
    assert list(swarm.last) == list(range(INVITATIONS_PER_TURN))
    assert swarm.one.hub_neighbours() == ["0", "1", "2"]


@pytest.mark.parametrize("count", [100, 2_000])
def test_each_member_is_invited_once_and_allowed_by_the_few_whom_it_may_dial(count):
    swarm = Swarm(count)
    assert len(swarm.invites) == len(swarm.stopped) == count
    assert sum(map(len, swarm.allowed.values())) <= 10 * count
    for invite in swarm.invites:
        assert all(str(invite.peer) in swarm.allowed[int(other)] for other in invite.bootstrap if other != HUB)
    assert swarm.one.next_due() is None


def test_a_shared_line_feeds_nobody_while_others_can():
    swarm = Swarm(join=False)
    for peer in range(24):
        swarm.admit(peer, site=f"shop {peer % 4}" if peer < 12 else f"home {peer}")
    swarm.run(1.0)
    assert all(child < 12 and child % 4 == peer % 4 for peer in range(12) for child in swarm.children(peer))


def test_a_change_of_mode_repeats_no_address():
    swarm = Swarm(5, mode="standby")
    assert not swarm.stopped
    for mode, stopped in (("hub", 5), ("standby", 0)):
        swarm.invites.clear()
        swarm.one.set_mode(mode, swarm.now)
        swarm.run(0.1)
        assert len(swarm.stopped) == stopped
        assert [(one.bootstrap, one.place) for one in swarm.invites] == [((), None)] * 5


def test_a_swarm_forms_until_all_have_joined_or_the_rest_stay_silent():
    swarm = Swarm(9, join=False)
    swarm.run(1.0)
    swarm.join(*range(8))
    assert swarm.one.is_forming(swarm.now)
    assert not swarm.one.is_forming(swarm.now + LINK_TIMEOUT)
    swarm.join(8)
    swarm.admit(9)
    assert not swarm.one.is_forming(swarm.now), "a burst does not wait for a latecomer"


def test_heartbeats_are_fast_only_for_a_member_that_they_can_reach():
    swarm = Swarm(5)
    swarm.admit(5)
    swarm.run(1.0)
    assert not swarm.one.is_converging
    swarm.report(5, linked=True)
    assert swarm.one.is_converging
    swarm.join(5)
    assert not swarm.one.is_converging


def test_requests_for_an_invitation_are_answered_at_a_limited_rate():
    swarm = Swarm(1)
    swarm.run(5.0)
    swarm.invites.clear()
    for _ in range(10):
        swarm.report(0, want=True)
    swarm.run(MIN_INVITATION_INTERVAL)
    assert len(swarm.invites) == 2


def test_members_keep_their_places_across_a_restart():
    old, new = Swarm(40), Swarm(inherited=True)
    for peer in Random(2).sample(range(40), 40):
        new.admit(peer)
        new.report(peer, True, linked=True, parent=old.places[peer].parent, place=old.places[peer])
        new.run(0.3)
        assert new.allowed[peer] == {*old.places[peer].neighbours}
    assert not new.places
    assert sorted(new.one.hub_neighbours()) == ["0", "1", "2"]
    new.run(CLAIM_PAUSE)
    assert new.places == old.places


# -- replacement


def test_a_parent_that_none_of_its_children_can_reach_becomes_a_leaf():
    swarm = Swarm(20)
    children = swarm.children(0)
    for peer in children:
        swarm.report(peer, True, linked=True)
    swarm.run(LINK_TIMEOUT + 0.2)
    assert not swarm.children(0)
    assert swarm.children(19) == children


def test_a_member_that_denies_its_links_displaces_only_itself():
    swarm = Swarm(39)
    before = {peer: place.parent for peer, place in swarm.places.items() if peer != 38}
    for _ in range(3):
        swarm.report(38, True, linked=True)
        swarm.run(LINK_TIMEOUT + 0.2)
    assert swarm.last[38].reserve
    assert {peer: place.parent for peer, place in swarm.places.items()} == before


def test_members_behind_one_address_that_cannot_link_count_as_separate_sites():
    swarm = Swarm(8, site="carrier", join=False)
    swarm.run(2.0)
    assert len(swarm.one.hub_neighbours()) == 1
    for peer in range(8):
        swarm.report(peer, want=True)
    swarm.run(LINK_TIMEOUT + 0.2)
    assert len(swarm.one.hub_neighbours()) == 3


def attempt(swarm, reaches):
    """Lets every member report the links that ``reaches`` allows, and waits until the hub has acted on the rest."""
    swarm.run(0.2)
    for peer, place in list(swarm.places.items()):
        links = [other for other in place.neighbours if other == HUB or reaches(peer, int(other))]
        linked = bool(set(links) - {HUB})
        parent = place.parent if place.parent in links else None
        swarm.report(peer, linked and parent is not None, linked=linked, parent=parent)
    swarm.run(LINK_TIMEOUT + 0.2)


def behind_addresses(count, addresses, **member):
    """Returns a new swarm in which member N has the public address N modulo ``addresses``."""
    swarm = Swarm(join=False)
    for peer in range(count):
        swarm.admit(peer, site=f"address {peer % addresses}", **member)
    return swarm


def fed_from_outside(swarm, addresses):
    parents = {peer: place.parent for peer, place in swarm.places.items()}
    return {peer for peer, parent in parents.items() if parent == HUB or (int(parent) - peer) % addresses}


@pytest.mark.parametrize("changes_ports", [False, True])
@pytest.mark.parametrize("addresses", [2, 3, 6, 12])
def test_one_failed_attempt_gives_strangers_parents_at_other_addresses(addresses, changes_ports):
    swarm = behind_addresses(24, addresses, changes_ports=changes_ports)
    attempt(swarm, lambda one, other: (one - other) % addresses)
    assert fed_from_outside(swarm, addresses) == set(range(24))
    assert len(swarm.one.hub_neighbours()) == 3


@pytest.mark.parametrize("isolated", range(0, 18, 3))
def test_a_shop_whose_router_changes_ports_keeps_one_copy_beside_an_isolated_device(isolated):
    swarm = behind_addresses(18, 3, changes_ports=True)
    for _ in range(4):
        attempt(swarm, lambda one, other: one % 3 == other % 3 and isolated not in (one, other))
    assert set(swarm.places) == set(range(18)) - {isolated}
    assert len(fed_from_outside(swarm, 3)) == 3


def test_a_shop_whose_invitations_are_delayed_stays_one_site():
    swarm = Swarm(6, site="shop", changes_ports=True, join=False)
    swarm.full_lines.add(0)
    swarm.run(0.2)
    swarm.report(5)
    swarm.run(LINK_TIMEOUT + 0.2)
    assert all(map(swarm.one.shares_site, range(5)))


def demoted(swarm, peers, remedy):
    found = swarm.one.on_lagging([Lagging(peer, True, remedy) for peer in peers], swarm.now)
    swarm.run(0.2)
    return sorted(one.peer for one in found)


def test_late_siblings_cost_their_parent_its_place_once_and_then_themselves():
    swarm = Swarm(39)
    siblings = swarm.children(1)
    below = [child for sibling in siblings for child in swarm.children(sibling)]
    assert demoted(swarm, [*siblings, *below], "wait") == []
    assert swarm.children(1) == siblings
    assert demoted(swarm, [*siblings, *below], "place") == []
    assert not swarm.children(1)
    assert demoted(swarm, siblings, "place") == sorted(siblings)


def test_a_member_that_is_late_alone_does_not_cost_its_parent_the_place():
    swarm = Swarm(39)
    assert demoted(swarm, [4], "place") == [4]
    assert len(swarm.children(1)) == 3


def test_a_branch_moves_to_streams_without_pulling_healthy_members_in():
    swarm = Swarm(39)
    branch = [4, *swarm.children(4)]
    parents = {peer: place.parent for peer, place in swarm.places.items() if peer not in branch}
    assert demoted(swarm, branch, "stream") == branch
    assert {peer: swarm.places[peer].parent for peer in parents} == parents


def test_the_hub_feeds_a_late_site_once_instead_of_streaming_to_each_member():
    swarm = Swarm(20)
    for peer in range(20, 25):
        swarm.admit(peer, site="shop")
    swarm.run(0.2)
    assert [swarm.one.may_trail(peer) for peer in range(20, 25)] == [False, True, True, True, True]
    assert demoted(swarm, [20], "stream") == []
    assert "20" in swarm.one.hub_neighbours()
    assert swarm.one.may_trail(20)


def test_a_burst_waits_only_briefly_for_the_last_fifth_of_a_new_swarm():
    swarm = Swarm(20, join=False)
    swarm.run(0.5)
    swarm.join(*range(15))
    assert swarm.one.is_forming(swarm.now + FORMING_PAUSE)
    swarm.join(15)
    assert swarm.one.is_forming(swarm.now + FORMING_PAUSE / 2)
    assert not swarm.one.is_forming(swarm.now + FORMING_PAUSE)


def test_requests_of_members_that_cannot_link_do_not_prolong_the_wait():
    swarm = Swarm(20, join=False)
    for _ in range(3):
        swarm.run(0.5)
        swarm.report(5, want=True)
    assert not swarm.one.is_forming(swarm.now)
    assert swarm.one.is_forming(swarm.now, patience=2.0)


@pytest.mark.parametrize("changes_ports", [False, True])
def test_a_swarm_in_which_nobody_links_gives_each_member_only_one_place(changes_ports):
    swarm = Swarm(30, changes_ports=changes_ports, join=False)
    swarm.run(2.0)
    swarm.invites.clear()
    for peer in range(30):
        swarm.report(peer)
        swarm.run(0.03)
    swarm.run(STALLED_TIME)
    assert {invite.peer for invite in swarm.invites} == set(range(30))
    assert all(invite.reserve for invite in swarm.invites)


def test_a_member_gets_another_place_once_a_slow_swarm_has_formed():
    swarm = Swarm(30, join=False)
    swarm.run(0.2)
    parent = swarm.places[29].parent
    swarm.report(29)
    swarm.run(LINK_TIMEOUT)
    swarm.join(*range(29))
    swarm.run(STALLED_TIME)
    assert swarm.places[29].parent != parent


def test_an_unlinked_member_whose_router_changes_ports_gets_one_attempt():
    swarm = Swarm(5)
    swarm.admit(9, changes_ports=True)
    swarm.run(0.1)
    swarm.report(9, want=True)
    swarm.run(LINK_TIMEOUT + 0.2)
    assert swarm.last[9].reserve


def test_a_spoke_that_cannot_join_is_in_reserve_for_longer_each_time():
    swarm = Swarm(5)
    swarm.admit(9)
    swarm.run(2 * ANSWER_TIMEOUT + 0.5)
    for backoff in (*REJOIN_BACKOFF[2:], REJOIN_BACKOFF[-1]):
        assert not swarm.last[9].reserve
        swarm.run(ANSWER_TIMEOUT + backoff - 1)
        assert swarm.last[9].reserve
        swarm.run(1 + PLACEMENT_DELAY)


@pytest.mark.parametrize(("slow", "backoff"), [(False, REJOIN_BACKOFF[0]), (True, REJOIN_BACKOFF[1])])
def test_a_lagging_member_returns_to_the_stream_and_cannot_join_from_reserve(slow, backoff):
    swarm = Swarm(5)
    swarm.one.on_lagging([Lagging(1, slow=slow)], swarm.now)
    swarm.run(0.1)
    assert (1 in swarm.stopped) == slow
    swarm.report(1)
    swarm.join(1)
    swarm.run(backoff - 0.2)
    assert (1 in swarm.stopped, swarm.last[1].reserve) == (False, True)
    swarm.run(0.2)
    assert not swarm.last[1].reserve


def test_a_slow_member_that_does_not_respond_still_returns_to_the_stream():
    swarm = Swarm(5)
    swarm.one.on_lagging([Lagging(1, slow=True)], swarm.now)
    swarm.run(MIGRATION_TIMEOUT)
    assert 1 not in swarm.stopped


# -- streams


def test_the_stream_goes_on_for_a_moment_after_a_spoke_has_joined():
    swarm = Swarm(1, mode="gossip", join=False)
    swarm.run(0.1)
    swarm.report(0, True, generation=7)
    swarm.join(9)
    swarm.run(1.0)
    assert not swarm.one.has_receivers, "one is elsewhere, and the other a stranger"
    swarm.join(0)
    assert swarm.stopped == {0}, "its parent sends a founder what it has missed"
    swarm.admit(20)
    swarm.run(1.0)
    swarm.join(20)
    swarm.run(STREAM_OVERLAP - 0.01)
    assert swarm.stopped == {0}
    swarm.run(0.02)
    assert swarm.stopped == {0, 20}
    swarm.report(20)
    assert swarm.stopped == {0}


def test_a_publisher_is_in_reserve_with_live_contacts_until_gossip_is_asked_for():
    swarm = Swarm(9)
    swarm.admit(9, subscribes=False)
    swarm.run(0.1)
    for contact in swarm.last[9].bootstrap:
        swarm.one.remove(int(contact), swarm.now)
    swarm.run(0.1)
    assert swarm.last[9].reserve
    assert [int(one) in swarm.one and "9" in swarm.allowed[int(one)] for one in swarm.last[9].bootstrap] == [True] * 3
    swarm.one.set_mode("gossip", swarm.now)
    swarm.run(0.1)
    swarm.join(9)
    swarm.run(1.0)
    assert (9 in swarm.places, 9 in swarm.stopped) == (True, False)
    swarm.one.on_subscribed(9, swarm.now)
    swarm.run(STREAM_OVERLAP)
    assert 9 in swarm.stopped


# -- generations


def test_a_ban_raises_the_generation_and_the_others_move():
    swarm = Swarm(5)
    swarm.one.on_lagging([Lagging(4, slow=False)], swarm.now)
    swarm.run(0.1)
    swarm.invites.clear()
    swarm.ban(2, 3)
    assert (swarm.dismissed, swarm.stopped, swarm.entered) == ([2, 3], {0, 1}, {1, 2})
    assert {invite.peer for invite in swarm.invites} == {0, 1, 4}
    assert not {"2", "3"} & {one for invite in swarm.invites for one in invite.bootstrap}
    assert not swarm.one.may_know_id("2")
    swarm.join(0, 1)
    assert swarm.entered == {2}, "nobody waits for a spoke in reserve"


def test_a_member_that_does_not_migrate_returns_to_the_stream():
    swarm = Swarm(3)
    swarm.ban(2)
    swarm.join(0)
    swarm.run(MIGRATION_TIMEOUT)
    assert (swarm.stopped, swarm.entered) == ({0}, {2})


def test_only_the_ban_of_a_node_that_knew_the_id_changes_it():
    swarm = Swarm(2)
    swarm.one.remove(1, swarm.now)
    swarm.ban(9)
    assert swarm.one.generation == 1
    swarm.ban(1)
    assert swarm.one.generation == 2


def test_beyond_the_limit_every_node_counts_as_knowing_the_id(monkeypatch):
    monkeypatch.setattr(overlay, "MAX_INFORMED_NODES", 1)
    assert Swarm(2).one.may_know_id("9")


def test_any_node_may_know_an_inherited_generation():
    swarm = Swarm(inherited=True)
    swarm.ban(9)
    swarm.ban(8)
    assert swarm.one.generation == 2


def test_an_ending_swarm_waits_for_its_members_to_leave():
    swarm = Swarm(2)
    swarm.one.end(swarm.now)
    swarm.admit(3)
    swarm.report(0)
    assert (swarm.dismissed, swarm.one.members(), swarm.stopped) == ([0, 1], [1], {1})
    swarm.run(MIGRATION_TIMEOUT)
    assert (swarm.finished, swarm.stopped, swarm.entered) == (True, set(), set())


@pytest.mark.slow
@pytest.mark.parametrize("seeds", range(4))
def test_the_rules_hold_for_inputs_in_any_order(seeds):
    for seed in range(100 * seeds, 100 * seeds + 100):
        play(Random(seed))


def play(rng):
    swarm, banned, nodes, said = Swarm(), set(), {}, set()
    one, claims = swarm.one, Swarm(12).places
    for _ in range(200):
        peer, now, seen = rng.randrange(12), swarm.now, len(swarm.invites)
        match rng.randrange(14):
            case 0 | 1 | 2 if peer not in one and (node := rng.choice((peer, peer, 1))) not in banned:
                nodes[peer] = node
                swarm.admit(peer, subscribes=rng.random() < 0.8, node=str(node), site=rng.choice(("", "a")))
                if rng.random() < 0.5:
                    said.add(peer)
                    swarm.report(peer, True, place=claims[peer])
            case 3 | 4:
                said.add(peer)
                swarm.join(peer)
            case 5:
                said.discard(peer)
                swarm.report(peer, want=rng.random() < 0.5, linked=rng.random() < 0.5)
            case 6 if peer in one and nodes[peer] and rng.random() < 0.5:
                one.on_lagging([Lagging(other, True, "place") for other in (peer, peer + 3, peer + 6)], now)
            case 6 if peer in one and nodes[peer]:
                one.on_lagging([Lagging(peer, slow=rng.random() < 0.5)], now)
            case 7:
                one.remove(peer, now)
                swarm.stopped.discard(peer)
            case 8:
                one.set_mode(rng.choice(("gossip", "hub", "standby")), now)
            case 9 if rng.random() < 0.2:
                banned.add(peer)
                swarm.ban(peer)
            case 10:
                one.on_presence(peer, now, present=rng.random() < 0.5)
            case 11 if peer in one:
                one.on_subscribed(peer, now)
            case 12 if rng.random() < 0.03:
                one.end(now)
            case 13:
                swarm.run(rng.choice((0.1, STREAM_OVERLAP, LINK_TIMEOUT, MIGRATION_TIMEOUT)))
        swarm.run()
        for invite in swarm.invites[seen:]:
            assert not {*map(str, banned), str(nodes[invite.peer])}.intersection(invite.bootstrap)
        assert swarm.stopped <= said
        assert not banned.intersection(map(nodes.get, one.members()))
        assert one.ending or (one.generation in swarm.entered and len(swarm.entered) <= 2)
        assert one.ending or one.mode != "standby" or not swarm.stopped
        if swarm.finished:
            break
    swarm.run(MIGRATION_TIMEOUT)
    assert swarm.stopped <= set(one.joined())
    assert swarm.finished == one.ending


# -- slow lines


def waiting_for_heartbeats(*, is_parent_linked):
    """Return a standby swarm in which the last member and its parent have not joined, and these two."""
    swarm = Swarm(12, mode="standby", join=False)
    swarm.run(0.2)
    child = 11
    parent = int(swarm.places[child].parent)
    swarm.join(*(peer for peer in range(12) if peer not in (child, parent)))
    swarm.report(parent, linked=True, parent=HUB if is_parent_linked else None)
    swarm.report(child, linked=True, parent=str(parent))
    return swarm, parent, child


@pytest.mark.parametrize("is_parent_linked", [False, True])
def test_a_burst_is_not_streamed_to_a_member_whose_links_lead_to_the_hub(is_parent_linked):
    swarm, parent, child = waiting_for_heartbeats(is_parent_linked=is_parent_linked)
    swarm.one.set_mode("hub", swarm.now)
    swarm.run(0.1)
    assert (parent in swarm.stopped) == (child in swarm.stopped) == is_parent_linked


def test_such_a_member_gets_its_stream_back_when_it_loses_its_parent_or_never_joins():
    swarm, parent, child = waiting_for_heartbeats(is_parent_linked=True)
    swarm.one.set_mode("hub", swarm.now)
    swarm.report(child, linked=True, parent=str(parent), want=True)
    assert child in swarm.stopped
    swarm.report(child, linked=True)
    assert child not in swarm.stopped
    swarm.run(4 * LINK_TIMEOUT)
    assert parent not in swarm.stopped


def test_a_member_whose_line_is_full_keeps_its_place_for_a_limited_time():
    swarm = Swarm(12)
    swarm.full_lines.add(slow := 11)
    place = swarm.places[slow]
    swarm.report(slow, True, linked=True)
    swarm.run(FULL_LINE_TIMEOUT)
    assert swarm.places[slow] == place
    swarm.run(2 * LINK_TIMEOUT)
    assert swarm.places.get(slow) != place


def test_a_member_whose_line_is_full_asks_in_vain_for_another_invitation():
    swarm = Swarm(12)
    swarm.full_lines.add(slow := 11)
    swarm.invites.clear()
    swarm.report(slow, want=True)
    swarm.run(LINK_TIMEOUT / 2)
    assert swarm.invites == []
    swarm.full_lines.clear()
    swarm.report(slow, want=True)
    swarm.run(LINK_TIMEOUT / 4)
    assert swarm.invites[0].peer == slow


@pytest.mark.parametrize(("site", "is_excused"), [("", True), (None, False)], ids=["direct", "relayed"])
def test_a_full_line_does_not_excuse_a_member_that_dials_through_a_relay_and_has_never_linked(site, is_excused):
    swarm = Swarm(11)
    swarm.admit(slow := 11, site=site)
    swarm.full_lines.add(slow)
    swarm.run(0.1)
    place = swarm.places[slow]
    swarm.report(slow)
    swarm.run(1.5 * LINK_TIMEOUT)
    assert (swarm.places.get(slow) == place) == is_excused


def test_a_burst_begins_with_half_of_a_new_swarm_because_the_rest_can_catch_up():
    swarm = Swarm(20, mode="standby", join=False)
    swarm.run(0.5)
    swarm.join(*range(9))
    assert not swarm.one.can_catch_up
    swarm.join(9)
    assert swarm.one.can_catch_up
    assert swarm.one.is_forming(swarm.now)
    swarm.one.set_mode("hub", swarm.now)
    swarm.join(10)
    assert 10 in swarm.stopped


@pytest.mark.parametrize("mode", ["hub", "gossip"])
def test_a_slow_hub_feeds_one_fast_member(mode):
    swarm = Swarm(20, mode=mode, uplink=10_000_000)
    swarm.one.set_width(Width(1, 3))
    assert len(swarm.one.hub_neighbours()) == 1


@pytest.mark.parametrize("cause", ["a carrier", "a shop on LTE", "a full line", "an ordinary router"])
def test_only_devices_behind_a_carriers_address_count_as_strangers_before_their_deadline(cause):
    swarm = Swarm(6, join=False, site="address", changes_ports=cause != "an ordinary router")
    swarm.run(0.2)
    if cause == "a shop on LTE":
        swarm.report(1, linked=True, parent=swarm.places[1].parent)
    if cause == "a full line":
        swarm.full_lines.add(5)
    swarm.run(overlay.CARRIER_TIMEOUT)
    assert swarm.one.shares_site(5) == (cause != "a carrier")
