"""The assigned links of a swarm: a shallow tree that enters each site once, and a chain that needs no hub."""

from collections import Counter
from random import Random

import pytest

from broker.protocol.gossip.policy import hub_width
from broker.protocol.gossip.topology import (
    CHILDREN,
    HUB_CHILDREN,
    LARGE_SITE,
    MANY_CHILDREN,
    MAX_CHILDREN,
    Node,
    Topology,
    Width,
)
from broker.protocol.messages import Place

HUB = "hub"


def build(sites, max_sites=8, is_linked=lambda _: True):
    topology = Topology(HUB, Width(HUB_CHILDREN, max_sites), Random(1).sample, is_linked)
    for number, site in enumerate(sites):
        topology.add(Node(f"n{number}", f"s{site}"))
    return topology


def places(topology):
    return {node_id: topology.place(node_id) for node_id in topology.nodes}


def depth(topology):
    level, levels, reached = topology.hub.children, 0, 0
    while level:
        level, levels, reached = [child for node in level for child in node.children], levels + 1, reached + len(level)
    assert reached == len(topology.nodes), "every member has a path to the hub"
    return levels


def copies_down(topology):
    return Counter(node.site for node in topology.nodes.values() if node.parent.site != node.site)


def assert_sound(topology):
    depth(topology)
    known = places(topology)
    for node_id, place in known.items():
        assert len(place.children) <= CHILDREN
        assert len(place.spares) <= 2
        assert all(known[child].parent == node_id for child in place.children)
        assert all(node_id in known[spare].spares for spare in place.spares)
    reached, waiting = {HUB}, list(known)[:1]
    for node_id in waiting:
        waiting += set(known[node_id].neighbours) - reached
        reached.update(known[node_id].neighbours, [node_id])
    assert reached == {HUB, *known}, "the members are connected without the hub"


def test_a_thousand_members_fill_six_levels_and_spares_have_other_parents():
    topology = build(range(1_000))
    assert_sound(topology)
    assert (len(topology.hub.children), depth(topology)) == (HUB_CHILDREN, 6)
    known = places(topology)
    assert all(known[spare].parent != one.parent for one in known.values() if one.parent != HUB for spare in one.spares)


@pytest.mark.parametrize(("shops", "fed_by_hub"), [(4, 4), (8, 8)])
def test_the_hub_feeds_each_large_site_once_in_whichever_order_devices_come(shops, fed_by_hub):
    topology = build([*range(shops)] * (LARGE_SITE + 2))
    assert set(copies_down(topology).values()) == {1}
    assert len(topology.hub.children) == fed_by_hub


@pytest.mark.parametrize("size", [2, 3])
def test_the_hub_feeds_small_shops_only_while_its_uplink_is_ample(size):
    shops = 40
    topology = build([*range(shops)] * size)
    for uplink, fed_by_hub in (100 * 125_000, shops), (10 * 125_000, HUB_CHILDREN):
        topology.set_width(hub_width(uplink, uplink, shops * size))
        assert_sound(topology)
        assert len(topology.hub.children) == fed_by_hub
        assert set(copies_down(topology).values()) == {1}


def test_a_hub_that_proves_narrow_leaves_most_large_sites_to_its_members():
    topology = build([*range(40)] * LARGE_SITE, max_sites=50)
    assert len(topology.hub.children) == 40
    topology.set_width(Width(HUB_CHILDREN, 5))
    assert_sound(topology)
    assert len(topology.hub.children) == 5


def test_the_hub_can_take_over_every_late_site_whatever_its_width():
    topology = build(sorted([*range(40)] * 3))
    for node_id in topology.nodes:
        if topology.can_feed_site(node_id):
            topology.feed_site(node_id)
    assert_sound(topology)
    assert len(topology.hub.children) == 40


def test_sites_beyond_the_hubs_uplink_feed_each_other():
    topology = build(sorted([*range(40)] * 6))
    assert set(copies_down(topology).values()) == {1}
    assert len(topology.hub.children) <= 8 + HUB_CHILDREN


def test_a_leaf_that_can_link_takes_the_place_of_a_member_that_leaves():
    topology = build(range(20), is_linked="n13".__eq__)
    before = topology.place("n0")
    topology.remove("n0")
    assert topology.place("n13") == before


def test_the_nearest_leaf_inherits():
    topology = build([])
    for number in range(12):
        topology.add(Node(f"n{number}", f"s{number}", round_trip=0.01 * (number + 1)))
    topology.remove("n0")
    assert topology.place("n3").parent == HUB


def test_members_with_a_public_address_are_kept_for_those_whose_routers_change_ports():
    topology = build(range(12))
    topology.add(public := Node("public", "public", is_public=True))
    for number in range(60):
        topology.add(Node(f"m{number}", f"m{number}"))
    for number in range(4):
        topology.add(Node(f"hidden{number}", f"hidden{number}", rank=1, changes_ports=True))
    assert [child.id for child in public.children] == ["hidden0", "hidden1", "hidden2"]
    assert_sound(topology)


@pytest.mark.parametrize(("changes_ports", "fed_by_hub"), [(False, False), (True, True)])
def test_among_many_lone_members_the_hub_feeds_only_a_site_that_is_hard_to_reach(changes_ports, fed_by_hub):
    topology = build(range(20))
    for number in range(LARGE_SITE):
        topology.add(Node(f"m{number}", "shop", changes_ports=changes_ports))
    assert any(child.site == "shop" for child in topology.hub.children) is fed_by_hub


def test_the_tree_follows_the_width_of_the_hubs_uplink():
    topology = build(range(100))
    for children, levels in ((25, 3), (HUB_CHILDREN, 6)):
        topology.set_width(Width(children, 8))
        assert_sound(topology)
        assert len(topology.hub.children) == children
        assert depth(topology) <= levels


def test_a_member_with_a_worse_rank_stays_a_leaf():
    topology = build(range(3))
    topology.add(slow := Node("slow", "slow", rank=1))
    for number in range(100):
        topology.add(Node(f"m{number}", f"m{number}"))
    assert not slow.children


def test_a_minority_of_good_parents_does_not_make_the_tree_deep():
    topology = build([])
    for number in range(1_000):
        topology.add(Node(f"n{number}", f"s{number}", rank=int(number % 3 > 0)))
    assert depth(topology) <= 9


@pytest.mark.slow
@pytest.mark.parametrize("sites", [10**9, 100, 12, 1])
@pytest.mark.parametrize("seed", range(3))
def test_churn_keeps_the_rules_and_changes_few_places(sites, seed):
    rng = Random(seed)
    topology = build(rng.randrange(sites) for _ in range(150))
    for number in range(300):
        before, topology.changed = places(topology), {}
        topology.remove(rng.choice(list(before)))
        topology.add(Node(f"m{number}", f"s{rng.randrange(sites)}"))
        moved = {one for one, place in places(topology).items() if before.get(one) != place}
        assert moved <= topology.changed.keys()
        assert len(moved) <= 20
    assert_sound(topology)
    assert depth(topology) <= 12
    assert len(topology.hub.children) <= 8 + 2 * HUB_CHILDREN
    assert copies_down(topology).total() <= 1.1 * len(copies_down(topology))
    uploads = Counter(one.site for one in topology.nodes.values() for child in one.children if child.site != one.site)
    assert max(uploads.values(), default=0) <= CHILDREN


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_small_swarms_stay_sound_through_any_changes(seed):
    rng, topology = Random(seed), build([], max_sites=3)
    for number in range(2_000):
        if rng.randrange(40) < len(topology.nodes):
            topology.remove(*topology.sample(1))
        else:
            node = Node(f"n{number}", f"s{rng.randrange(16)}", rng.randrange(2), rng.choice((2, 3)))
            topology.add(node, avoid=rng.choice([None, HUB, *topology.sample(2)]))
        assert_sound(topology)


def test_claims_restore_every_link():
    rng = Random(1)
    old, new = build(rng.randrange(150) for _ in range(200)), build([])
    new.restore((Node(one.id, one.site), old.place(one.id)) for one in rng.sample(list(old.nodes.values()), 200))
    assert all({*new.place(one).neighbours} == {*place.neighbours} for one, place in places(old).items())


@pytest.mark.parametrize("parent", [HUB, "n0", "n{}", "nobody"])
def test_false_claims_break_no_rule(parent):
    topology = build([])
    topology.restore((Node(f"n{n}", f"s{n}"), Place(2**53, parent.format(n ^ 1))) for n in range(50))
    assert_sound(topology)
    assert len(topology.hub.children) == HUB_CHILDREN
    assert max(place.number for place in places(topology).values()) == 50


# -- uplinks

FIBRE, CABLE, ADSL = 12_000_000, 1_800_000, 120_000
SLOW_HUB = hub_width(600_000, 600_000, 30)


def with_uplinks(uplinks, width=SLOW_HUB):
    topology = Topology(HUB, width, Random(1).sample, lambda _: True)
    for number, uplink in enumerate(uplinks):
        topology.add(Node(f"n{number}", f"s{number}", uplink=uplink))
    return topology


def parents(topology):
    return {node.id for node in topology.nodes.values() if node.children}


@pytest.mark.parametrize(("first", "copies"), [(FIBRE, 1), (CABLE, HUB_CHILDREN), (None, HUB_CHILDREN)])
def test_a_slow_hub_sends_one_copy_only_to_a_member_that_is_known_to_be_fast(first, copies):
    topology = with_uplinks([first] + [None] * 29)
    assert len(topology.hub.children) == copies


def test_a_slow_line_is_no_parent_while_a_fast_one_has_room():
    uplinks = [FIBRE, *Random(2).choices([FIBRE, CABLE, ADSL, ADSL], k=200)]
    topology = with_uplinks(uplinks)
    assert {topology.uplink(one) for one in parents(topology)} == {FIBRE, CABLE}
    assert max(len(node.children) for node in topology.nodes.values()) == MANY_CHILDREN


def test_few_fast_lines_take_more_children_before_a_slow_one_takes_any():
    topology = with_uplinks([FIBRE] * 2 + [ADSL] * 19)
    assert parents(topology) == {"n0", "n1"}


def test_slow_parents_are_relieved_once_a_fast_line_has_room_again():
    topology = with_uplinks([FIBRE] + [ADSL] * 18)
    (leaf, *_) = (node.id for node in topology.hub.children[0].children if not node.children)
    assert len(parents(topology)) > 1
    topology.set_uplink(leaf, FIBRE)
    topology.relieve_slow_parents()
    assert parents(topology) == {"n0", leaf}
    depth(topology)


def test_a_router_that_changes_ports_gets_no_slow_parent_for_its_public_address():
    topology = with_uplinks([FIBRE] * 3)
    topology.add(public := Node("public", "public", is_public=True, uplink=ADSL))
    topology.add(Node("mobile", "mobile", rank=1, changes_ports=True))
    assert not public.children


def test_a_parent_that_proves_slow_hands_its_children_to_a_fast_leaf():
    topology = with_uplinks([FIBRE] * 20)
    children = set(topology.place("n0").children)
    topology.set_uplink("n0", ADSL)
    (heir,) = topology.hub.children
    assert {child.id for child in heir.children} == children
    assert "n0" not in parents(topology)
    assert depth(topology) == 3


def test_a_slow_shop_that_hands_over_its_children_keeps_one_copy():
    topology = build(sorted([*range(9)] * 2))
    for number in range(30, 40):
        topology.add(Node(f"n{number}", f"s{number}", uplink=FIBRE))
    shop = [node for node in topology.nodes.values() if node.site == "s0"]
    assert any(child.site != "s0" for node in shop for child in node.children)
    topology.set_uplink("n1", ADSL)
    assert all(child.site == "s0" for node in shop for child in node.children)
    assert copies_down(topology)["s0"] == 1
    depth(topology)


@pytest.mark.parametrize("others", [None, ADSL])
def test_a_slow_parent_stays_unless_another_is_known_to_be_faster(others):
    topology = with_uplinks([others] * 20)
    before = places(topology)
    topology.set_uplink("n0", ADSL)
    assert places(topology) == before


def test_the_hub_feeds_more_members_for_one_burst_only():
    topology = with_uplinks([FIBRE] * 30)
    topology.set_width(SLOW_HUB)
    topology.widen("n1".__ne__, most=256)
    assert [child.id for child in topology.hub.children] == ["n0", "n2", "n3"]
    topology.widen("n1".__ne__, most=5)
    assert len(topology.hub.children) == 5
    topology.set_width(SLOW_HUB)
    assert len(topology.hub.children) == 1
    depth(topology)


def test_the_hub_does_not_widen_a_swarm_of_slow_lines():
    topology = with_uplinks([ADSL] * 16)
    topology.widen(lambda _: True, most=256)
    assert len(topology.hub.children) == HUB_CHILDREN


def test_the_next_burst_uses_what_the_last_has_shown_of_the_children_of_the_hub():
    topology = with_uplinks([None] * 30)
    topology.set_uplink("n2", FIBRE)
    topology.set_width(SLOW_HUB)
    assert [child.id for child in topology.hub.children] == ["n2"]
    topology.remove("n2")
    topology.set_width(SLOW_HUB)
    assert len(topology.hub.children) == HUB_CHILDREN


@pytest.mark.parametrize("seed", range(20))
def test_any_figures_leave_every_member_a_path_to_the_hub(seed):
    rng = Random(seed)
    topology = with_uplinks([])
    for step in range(300):
        ids = list(topology.nodes)
        uplink = rng.choice([FIBRE, CABLE, ADSL])
        match rng.choice(["add"] * 4 + ["figure"] * 4 + ["remove", "widen", "narrow"]) if ids else "add":
            case "add":
                site = f"shop{rng.randrange(6)}" if rng.random() < 0.3 else f"s{step}"
                kind = {"is_public": rng.random() < 0.1, "changes_ports": rng.random() < 0.2}
                topology.add(Node(f"n{step}", site, uplink=rng.choice([None, uplink]), **kind))
            case "figure":
                topology.set_uplink(rng.choice(ids), uplink)
            case "remove":
                topology.remove(rng.choice(ids))
            case "widen":
                topology.widen(lambda _: rng.random() < 0.5, most=256)
            case "narrow":
                topology.set_width(SLOW_HUB)
                topology.relieve_slow_parents()
        depth(topology)
        assert all(len(node.children) <= MAX_CHILDREN for node in topology.nodes.values())
