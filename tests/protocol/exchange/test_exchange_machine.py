"""The state machine of the exchange and the assignment of neighbours, on a simulated fleet."""

from random import Random

import pytest

from broker.protocol.exchange.mesh import MAX_LINKS, MIN_LINKS, Mesh, Node
from broker.protocol.exchange.messages import SPAN, Kind
from tests.protocol.exchange.rig import PIECE_BITS, Fleet, Line

COUNT = 60
ONE_COPY = COUNT * PIECE_BITS / 2e6
"""The seconds in which a device uploads the file."""
seeds = pytest.mark.parametrize("seed", range(2))


@seeds
def test_a_narrow_hub_sends_little_and_keeps_its_queue_short(seed):
    fleet = Fleet(seed, COUNT, hub_up=2)
    devices = [fleet.add() for _ in range(12)]
    assert fleet.run(devices) < 1.8 * ONE_COPY
    assert fleet.hub.line.longest_queue < 1
    assert max(one.line.pieces_in for one in devices) < 1.1 * COUNT


@seeds
@pytest.mark.parametrize("fault", ["false", "withholding", "silent", "slow"])
def test_faulty_neighbours_delay_nobody_for_long(seed, fault):
    fleet = Fleet(seed, COUNT, hub_up=3)
    for _ in range(3):
        fleet.add(Line(up=0.02 if fault == "slow" else 2), fault=fault)
    devices = [fleet.add() for _ in range(9)]
    assert fleet.run(devices) < 2.5 * ONE_COPY  # the hub alone would need 6
    assert any(one.counts["wrong"] for one in devices) == (fault == "false")
    assert all(one.counts["wrong"] <= 3 and one.counts["written"] == COUNT for one in devices)


@seeds
def test_a_fast_device_uploads_under_three_copies(seed):
    fleet = Fleet(seed, COUNT, hub_up=1)
    fast = fleet.add(Line(up=100), have=(1 << COUNT) - 1)
    fleet.run([fleet.add(Line(up=0.5)) for _ in range(8)])
    assert 2.5 * COUNT < fast.counts["sent"] < 3 * COUNT


@seeds
@pytest.mark.parametrize("fault", [None, "silent", "withholding"])
def test_the_line_of_a_site_carries_about_one_copy(seed, fault):
    fleet, lines = Fleet(seed, COUNT), [Line(), Line()]
    fleet.add(lines[0], fault=fault)
    devices = [fleet.add(line) for line in lines for _ in range(6)]
    assert fleet.run(devices) < 2 * ONE_COPY
    assert lines[0].pieces_in < (2.4 if fault == "withholding" else 1.3 if fault else 1.05) * COUNT
    assert lines[1].pieces_in < 1.2 * COUNT


def test_the_hub_serves_the_child_of_a_parent_that_trickles():
    fleet, line = Fleet(0, COUNT), Line()
    parent, child = fleet.add(line, have=(1 << COUNT) - 1), fleet.add(line)
    parent.exchange.uploader.allowance = 0
    for second in range(COUNT):
        fleet.at(second, setattr, parent.exchange.uploader, "allowance", 1)
    assert fleet.run([child]) < 2 * ONE_COPY


def test_a_parent_that_turns_out_to_be_remote_keeps_its_queue_short_and_the_hub_serves_its_child():
    fleet = Fleet(0, COUNT, hub_up=100)
    parent, child = fleet.add(Line(up=0.5), have=(1 << COUNT) - 1), fleet.add(Line(up=0.5))
    child.node.site = parent.node.site

    def find_far():
        for one, other in (parent, child), (child, parent):
            one.exchange.roles[:] = ["remote"]
            one.exchange.change_role(one.peers[other], "remote")
        parent.line.longest_queue = 0

    fleet.mesh.settle()
    find_far()
    assert fleet.run([child]) < ONE_COPY / 2
    assert parent.line.longest_queue < 1


@pytest.mark.parametrize(("site", "failures"), [("shop", 1), ("", MIN_LINKS)], ids=["parent", "remote"])
def test_a_receiver_is_unreachable_once_its_parent_or_all_its_first_links_have_failed(site, failures):
    mesh = Mesh(lambda *_: None, Random(1).random)
    for number in range(1 if site else 20):
        mesh.add(Node(str(number), site, True))
    mesh.add(node := Node("new", site, False))
    mesh.settle()
    for other in list(node.links)[:failures]:
        assert not node.is_unreachable
        mesh.give_up(node, other.id)
    assert node.is_unreachable


@pytest.mark.parametrize(("is_wrong", "attempts"), [(False, 2), (True, 1)])
def test_a_failed_link_is_tried_once_more_for_the_relay_unless_it_brought_a_wrong_piece(is_wrong, attempts):
    mesh = Mesh(lambda *_: None, Random(1).random)
    mesh.add(Node("old", "", True))
    mesh.add(node := Node("new", "", False))
    for _ in range(attempts):
        mesh.settle()
        assert mesh.give_up(node, "old", is_wrong=is_wrong)
    mesh.settle()
    assert not node.links


def test_a_device_without_neighbours_is_not_served_last():
    fleet = Fleet(0, COUNT)
    alone, _ = fleet.add(uploads=False), [fleet.add(Line(up=0.5)) for _ in range(12)]
    assert fleet.run([alone]) < 1.5 * ONE_COPY


def test_a_fast_line_is_filled_within_a_few_round_trips():
    fleet = Fleet(0, 250, hub_up=1000)
    assert fleet.run([fleet.add(Line(down=1000, delay=0.04), uploads=False)]) < 1.2  # 12 round trips


def test_runs_grow_with_the_line():
    fleet = Fleet(0, count := 2_000, hub_up=1000)
    fast = fleet.add(Line(down=1000), uploads=False)
    slow = fleet.add(Line(down=2), uploads=False)
    fleet.run([fast])
    assert fast.counts["packets"] < count / 3
    assert slow.counts["packets"] >= 2 * slow.counts["written"] > 0


@seeds
def test_receivers_without_runs_exchange_with_the_others(seed):
    fleet = Fleet(seed, count := 300, hub_up=100)
    devices = [fleet.add(Line(100, 100), max_run=max_run) for max_run in (1, 1, 16, 16)]
    fleet.run(devices)
    assert all(one.counts["sent"] and one.counts["written"] == count for one in devices)


@pytest.mark.parametrize("rate", [2, 20, 200])
def test_a_limited_receiver_reaches_its_rate_and_declines_few_offers(rate):
    fleet = Fleet(0, count := 10 * rate, hub_up=1000)
    limited = fleet.add(Line(100, 100), rate=rate)
    assert fleet.run([limited]) == pytest.approx(10, abs=0.7)
    assert limited.counts["packets"] < 8 * count


@seeds
def test_a_limited_receiver_uploads_within_its_rate(seed):
    fleet = Fleet(seed, COUNT, hub_up=1)
    limited = fleet.add(Line(up=100), have=(1 << COUNT) - 1, rate=5)
    seconds = fleet.run([fleet.add(Line(up=0.5)) for _ in range(5)])
    assert 3 * seconds < limited.counts["sent"] < 5 * (seconds + 1)


@seeds
@pytest.mark.parametrize("is_one_site", [False, True])
def test_limited_receivers_hold_up_no_neighbour(seed, is_one_site):
    fleet, line = Fleet(seed, count := 600, hub_up=200), Line(100, 100)
    for _ in range(3):
        fleet.add(line if is_one_site else Line(100, 100), rate=20)
    fleet.mesh.settle()
    assert fleet.run([fleet.add(line)]) < 2 * count * PIECE_BITS / 100e6


@seeds
@pytest.mark.parametrize("rate", [4, 20])
def test_a_site_of_limited_receivers_gets_one_copy_at_their_rate(seed, rate):
    fleet, lines = Fleet(seed, count := 12 * rate, hub_up=100), [Line(), Line()]
    assert fleet.run([fleet.add(line, rate=rate) for line in lines for _ in range(4)]) < 14
    assert all(line.pieces_in < 1.1 * count for line in lines)


@seeds
def test_receivers_that_join_later_are_linked_with_earlier_ones(seed):
    mesh = Mesh(lambda *_: None, Random(seed).random)
    early, late = ([Node(f"{group}{number}", "", False) for number in range(30)] for group in "ab")
    for group in early, late:
        for node in group:
            mesh.add(node)
        mesh.settle()
    assert sum(not node.links.keys().isdisjoint(early) for node in late) > len(late) / 2


@pytest.mark.slow
def test_the_packets_of_a_large_file_stay_small():
    fleet = Fleet(0, count := 50_000, hub_up=100)
    devices = [fleet.add(Line(100, 100), have=(1 << count - left) - 1) for left in (3 * SPAN, 2 * SPAN, 0)]
    fleet.run(devices[:2])
    assert all(one.counts["sent"] for one in devices[1:])
    assert fleet.largest.pop(Kind.HASHES) < 2_100
    del fleet.largest[Kind.DATA]
    assert max(fleet.largest.values()) < 170


@pytest.mark.parametrize("seed", range(5))
def test_under_churn_both_ends_know_each_link_and_every_tree_has_a_root(seed):
    rng, told, nodes = Random(seed), {}, []
    mesh = Mesh(lambda node, other, role: told.update({(node, other): role}), rng.random)
    for number in range(200):
        nodes.append(Node(str(number), rng.choice(["", "a", "b"]), rng.random() < 0.1))
        mesh.add(nodes[-1])
        node, chance = rng.choice(nodes), rng.random()
        if chance < 0.6:
            nodes.remove(node)
            mesh.remove(node)
        elif chance < 0.8:
            mesh.finish(node)
        elif node.links:
            assert mesh.give_up(node, next(iter(node.links)).id)
        mesh.settle()
        links = {(node, other): role for node in nodes for other, role in node.links.items()}
        assert links == {key: role for key, role in told.items() if role}
        for (node, other), role in links.items():
            assert (role == "remote") == (not node.site or node.site != other.site) == (links[other, node] == role)
            assert not (node.is_whole and other.is_whole)
            assert other.id not in node.avoided or node.is_unreachable or other.is_unreachable
        for node in nodes:
            assert len(node.links) <= MAX_LINKS + 1
            ancestors = [node]
            while parent := ancestors[-1].parent:
                assert parent not in ancestors
                ancestors.append(parent)
