"""Swarms that the hub manages: standby, the move to gossip and back, lagging members, and streams that wait."""

from __future__ import annotations

import pytest

from broker.config import AccessConfig, LimitsConfig, ScopeConfig, TopicsConfig
from broker.hub.gossip.peers import MAX_UNUSED_PEERS
from broker.protocol.gossip.policy import MAX_SILENCE, MAX_SWARM_FIRST, RETURN_DELAY, STANDBY_TIMEOUT
from broker.protocol.gossip.progress import WINDOW_BYTES
from broker.protocol.wire import GOSSIP
from tests.hub.gossip.fleet import MEMBERS, PUBLISHER, STANDBY_BYTES, Fleet, node
from tests.hub.gossip.rig import EPOCH

STREAM, OTHER = 50, 101
"""A subscriber that cannot gossip, and a second publisher."""
SCOPES = AccessConfig(scopes={"all": ScopeConfig(subscribe=(">",), publish=(">",))}, default=("all",))


def with_stream_subscriber(policy: str = "block", **tables: object) -> Fleet:
    fleet = Fleet(**tables)
    fleet.connect(STREAM)
    fleet.subscribe(STREAM, policy=policy)
    fleet.stand_by()
    return fleet


def heads(fleet: Fleet, conn: int) -> dict[str, int]:
    """The newest sequence numbers that the hub has announced to a connection, by publisher."""
    return {message["detail"]["author"]: message["detail"]["seq"] for message in fleet.received(conn, "topic.head")}


# -- standby


async def test_a_standby_swarm_carries_nothing_and_falls_silent() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.run(10.0)
    fleet.swarm.heads.clear()
    fleet.publish(2)
    fleet.run(60.0, step=0.5)
    assert all(fleet.streamed(conn) == [1, 2, 3] for conn in MEMBERS)
    assert (fleet.swarm.published, fleet.swarm.heads) == ([], [])


@pytest.mark.parametrize(("addr", "rtt"), [("127.0.0.1:1", 0.04), ("192.0.2.1:1", 0.001)])
async def test_subscribers_nearby_get_no_standby_swarm(addr: str, rtt: float) -> None:
    fleet = Fleet()
    fleet.endpoint.remote_addr, fleet.endpoint.rtt = addr, rtt
    fleet.publish(size=STANDBY_BYTES)
    fleet.run(3.0)
    assert not fleet.endpoint.swarms


@pytest.mark.parametrize("size", [100, 8_000])
async def test_occasional_events_that_streams_deliver_sooner_form_no_swarm(size: int) -> None:
    fleet = Fleet()
    for _ in range(5):
        fleet.publish(size=size)
        fleet.run(3.0, step=0.1)
    assert fleet.streamed(MEMBERS[0]) == [1, 2, 3, 4, 5]
    assert not any(map(fleet.invitation, MEMBERS))


@pytest.mark.parametrize("size", [100, 8_000])
async def test_light_traffic_does_not_keep_a_standby_swarm(size: int) -> None:
    fleet = Fleet()
    fleet.stand_by()
    for _ in range(3):
        fleet.run(STANDBY_TIMEOUT / 3, step=1.0)
        fleet.publish(size=size)
    assert fleet.invitation()["id"] is None


async def test_a_burst_keeps_a_standby_swarm_for_the_whole_time_again() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.run(STANDBY_TIMEOUT / 2, step=1.0)
    fleet.burst()
    fleet.run(0.3)
    fleet.confirm()
    fleet.run(STANDBY_TIMEOUT, step=1.0)
    assert fleet.invitation()["mode"] == "standby"


async def test_small_events_after_a_burst_of_large_ones_count_with_their_own_size() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.burst(count=10, size=200_000)
    for _ in range(round(RETURN_DELAY) + 3):
        fleet.publish(20, 10)
        fleet.run(0.3)
        fleet.confirm()
        fleet.run(0.7)
    assert fleet.invitation()["mode"] == "standby"


async def test_a_spoke_with_another_version_of_gossip_gets_every_event_by_stream() -> None:
    fleet = Fleet()
    fleet.connect(STREAM, "gossip/1")
    fleet.subscribe(STREAM)
    fleet.pin()
    fleet.send_message(STREAM, "topic.swarm", topic="a", generation=0, joined=False, want=True)
    fleet.publish(3)
    fleet.run(0.1)
    assert fleet.gossiped() == fleet.streamed(STREAM) == [1, 2, 3]
    assert not fleet.received(STREAM, "hub.error"), "which would end its subscription"
    assert [message["detail"]["id"] for message in fleet.received(STREAM, "topic.swarm")] == [None]


async def test_such_a_spoke_is_dismissed_from_the_swarm_that_it_was_in_before_the_hub_restarted() -> None:
    fleet = Fleet()
    fleet.pin()
    fleet.connect(STREAM, "gossip/1")
    fleet.subscribe(STREAM)
    fleet.send_message(STREAM, "topic.swarm", topic="a", generation=fleet.invitation()["generation"], joined=True)
    fleet.run(2.0)
    fleet.publish()
    assert fleet.invitation(STREAM)["id"] is None
    assert fleet.streamed(STREAM) == [1]


async def test_the_hub_feeds_three_neighbours_in_a_swarm_that_began_on_standby() -> None:
    fleet = Fleet()
    fleet.stand_by()
    children = {node(conn) for conn in MEMBERS if fleet.place(conn)["parent"] == fleet.endpoint.node_id}
    assert len(children) == 3
    assert set(fleet.swarm.peers) == children
    fleet.burst()
    assert set(fleet.swarm.peers) == children


async def test_an_unused_standby_swarm_ends() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.run(STANDBY_TIMEOUT - 10.0, step=1.0)
    assert fleet.invitation()["id"]
    fleet.run_until(lambda: fleet.invitation()["id"] is None)
    fleet.run_until(lambda: not fleet.router.swarms.by_topic)
    fleet.publish()
    assert fleet.streamed(MEMBERS[0]) == [1, 2]


async def test_a_topic_that_is_evicted_takes_its_standby_swarm_along() -> None:
    fleet = Fleet(topics=TopicsConfig(max_topics=1))
    fleet.stand_by()
    fleet.send_message(PUBLISHER, "b")
    fleet.run(3.0, step=1.0)
    assert not fleet.endpoint.swarms
    assert all(fleet.invitation(conn)["id"] is None for conn in MEMBERS)
    fleet.publish()
    assert fleet.streamed(MEMBERS[0]) == [1, 2]


async def test_a_burst_moves_the_topic_to_its_swarm_and_quiet_moves_it_back() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.burst()
    fleet.run(0.2)
    assert all(fleet.streamed(conn) + fleet.gossiped() == list(range(1, 102)) for conn in MEMBERS)
    assert len(fleet.gossiped()) > 90
    fleet.confirm()
    fleet.run_until(lambda: fleet.invitation()["mode"] == "standby")
    fleet.publish()
    assert all(fleet.streamed(conn)[-1] == 102 for conn in MEMBERS)
    assert fleet.gossiped()[-1] == 101


@pytest.mark.parametrize(("more", "streamed"), [(0, [1, 2]), (3, [])])
async def test_the_start_of_a_first_burst_waits_for_the_rest(more, streamed):
    fleet = Fleet()
    fleet.publish(2, 60_000)
    fleet.run(0.1)
    fleet.publish(more, 300_000)
    fleet.run(0.5)
    assert fleet.streamed(MEMBERS[0]) == streamed


async def test_the_quiet_time_before_a_second_burst_does_not_count() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.burst()
    fleet.run(0.3)
    fleet.confirm()
    fleet.run(RETURN_DELAY - 2.0)
    fleet.publish(100, 4_000)
    fleet.run(3.0)
    fleet.confirm()
    fleet.run(RETURN_DELAY - 1.0)
    assert fleet.invitation()["mode"] == "hub"
    fleet.run_until(lambda: fleet.invitation()["mode"] == "standby", 4.0)


def allowed(fleet, conn):
    peers = set()
    for message in fleet.received(conn, "hub.peers"):
        peers = peers.union(message["detail"]["add"]).difference(message["detail"]["remove"])
    return peers


@pytest.mark.slow
async def test_a_members_peer_list_has_its_neighbours_and_stays_short_while_others_come_and_go():
    fleet = Fleet()
    fleet.stand_by()
    for conn in range(OTHER, OTHER + 150):
        fleet.connect(conn, GOSSIP)
        fleet.subscribe(conn)
        fleet.run(0.02)
        fleet.send_message(conn, "__unsubscribe", topics=["a"])
    fleet.run(0.2)
    for conn in MEMBERS:
        place, peers = fleet.place(conn), allowed(fleet, conn)
        assert peers >= {place["parent"], *place["children"], *place["spares"]}
        assert len(peers) <= MAX_UNUSED_PEERS + 2


@pytest.mark.parametrize(("addr", "fed"), [("192.0.2.1:{}", 1), ("[2001:db8::{}]:1", 1), ("[2001:db8:{}::1]:1", 3)])
async def test_the_hub_feeds_one_member_of_a_site(addr, fed):
    fleet = Fleet()
    fleet.endpoint.remote_addr = addr
    fleet.stand_by()
    assert len(fleet.swarm.neighbours()) == fed


async def test_a_restarted_hub_lets_the_swarm_stand_by_and_cuts_no_link():
    old, new = Fleet(), Fleet()
    old.stand_by()
    for conn in reversed(MEMBERS):
        place = old.place(conn)
        state = {"joined": True, "linked": True, "parent": place["parent"], "place": place, "mode": "standby"}
        new.send_message(conn, "topic.swarm", topic="a", generation=old.invitation()["generation"], **state)
    new.run(2 * RETURN_DELAY, step=0.5)
    for conn in MEMBERS:
        place = new.place(conn)
        assert (place["parent"], new.invitation(conn)["mode"]) == (old.place(conn)["parent"], "standby")
        assert {*place["children"], *place["spares"]} <= set(new.received(conn, "hub.peers")[0]["detail"]["add"])


async def test_a_late_member_gets_its_stream_while_the_uplink_is_idle():
    fleet, late = Fleet(), MEMBERS[-1]
    fleet.stand_by()
    fleet.burst()
    fleet.run(0.2)
    fleet.confirm(MEMBERS[:-1])
    fleet.run_until(lambda: fleet.invitation(late)["reserve"], 2.0)
    assert fleet.router.swarms.totals.demoted == 1


# -- publishers from before the move


async def test_a_publisher_that_announced_itself_during_standby_is_listed_before_its_events() -> None:
    fleet = Fleet(access=SCOPES)
    fleet.stand_by()
    fleet.connect(OTHER)
    fleet.send_message(OTHER, "topic.head", topic="a", epoch=EPOCH, seq=0, first=1)
    fleet.burst()
    fleet.run(0.2)
    before = len(fleet.swarm.published)
    fleet.publish(conn=OTHER)
    fleet.run_until(lambda: len(fleet.swarm.published) > before)
    assert set(fleet.invitation()["authors"]) == {node(PUBLISHER), node(OTHER)}


async def test_a_topic_with_too_many_publishers_to_list_stays_on_streams() -> None:
    fleet = Fleet(access=SCOPES, limits=LimitsConfig(max_frame_bytes=4_096))
    fleet.stand_by()
    sent_before = len(fleet.endpoint.sent)  # no real connection would have brought that large event
    for conn in range(OTHER, OTHER + 70):
        fleet.connect(conn)
        fleet.publish(conn=conn)
    fleet.publish(200, 3_000)
    fleet.run_until(lambda: fleet.invitation()["id"] is None, 1.0)
    assert not fleet.swarm.published
    fleet.leave()
    fleet.run(1.0)
    assert max(len(sent.frame) for sent in fleet.endpoint.sent[sent_before:]) <= 4_096
    assert heads(fleet, MEMBERS[0])[node(PUBLISHER)] == 201


@pytest.mark.parametrize("during_standby", [0, 1])
async def test_an_epoch_that_gossip_cannot_carry_moves_the_topic_back(during_standby: int) -> None:
    fleet, epoch = Fleet(), "z" * 16
    fleet.stand_by()
    fleet.connect(OTHER)
    fleet.publish(during_standby, conn=OTHER, epoch=epoch)
    fleet.burst()
    fleet.run(0.2)
    fleet.confirm()
    fleet.publish(conn=OTHER, epoch=epoch)
    assert fleet.invitation()["id"] is None
    fleet.leave()
    assert all(heads(fleet, conn)[node(OTHER)] == during_standby + 1 for conn in MEMBERS)
    assert not fleet.received(OTHER, "hub.error")


# -- progress


async def test_the_hub_stays_one_window_ahead_of_the_members() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.burst(1_000)
    fleet.run(1.0)
    assert WINDOW_BYTES <= sum(map(len, fleet.swarm.published)) < 1.1 * WINDOW_BYTES
    for _ in range(3):
        fleet.confirm()
        fleet.run(0.2)
    assert fleet.streamed(MEMBERS[0]) + fleet.gossiped() == list(range(1, 1_002))


async def test_a_member_that_receives_nothing_goes_back_to_the_stream_and_is_invited_again() -> None:
    fleet, (silent, *others) = Fleet(), MEMBERS
    fleet.stand_by()
    fleet.burst()
    fleet.run(0.2)
    fleet.confirm(others)
    fleet.run_until(lambda: fleet.invitation(silent)["reserve"], MAX_SILENCE)
    assert heads(fleet, silent) == {node(PUBLISHER): 101}, "it can ask for what it has missed"
    fleet.publish()
    fleet.run(0.1)
    fleet.confirm(others)
    assert [conn for conn in MEMBERS if 102 in fleet.streamed(conn)] == [silent]
    fleet.run_until(lambda: not fleet.invitation(silent)["reserve"])


async def test_a_topic_goes_back_to_streams_when_most_members_need_repairs() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.burst()
    fleet.run(0.2)
    fleet.confirm(MEMBERS[:2])
    fleet.run(0.3)
    for conn in MEMBERS[2:]:
        fleet.send_message(
            conn, "topic.repair", topic="a", author=node(PUBLISHER), epoch=EPOCH, **{"from": 2, "to": 101}
        )
    fleet.run_until(lambda: fleet.invitation()["id"] is None, 1.0)
    fleet.leave()
    fleet.publish(100, 4_000)
    fleet.run(10.0)
    assert not fleet.endpoint.swarms, "it is not tried again at once"
    assert fleet.streamed(MEMBERS[0])[-100:] == list(range(102, 202))


async def test_members_need_not_repeat_reports_of_events_they_had_before_the_hub() -> None:
    fleet = Fleet(topics=TopicsConfig(carrier="gossip"))
    fleet.publish()
    fleet.run_until(fleet.invitation)
    fleet.join()
    for conn in MEMBERS:
        fleet.send_message(conn, "topic.head", topic="a", author=node(PUBLISHER), epoch=EPOCH, seq=3)
    fleet.run(1.0)
    fleet.send_message(PUBLISHER, "topic.head", topic="a", epoch=EPOCH, seq=3, first=2, acked=1, gossip=3)
    fleet.publish(2)
    fleet.run(MAX_SILENCE + 2.0)
    assert not any(message["detail"]["reserve"] for message in fleet.received(MEMBERS[0], "topic.swarm"))


@pytest.mark.slow
async def test_the_head_of_events_discarded_from_the_forward_queue_is_announced(monkeypatch) -> None:
    monkeypatch.setattr("broker.hub.gossip.forwarding.MAX_WAITING_EVENTS", 100)
    fleet = Fleet()
    fleet.stand_by()
    fleet.pin()
    fleet.connect(OTHER)
    fleet.swarm.full = True
    fleet.publish(conn=OTHER)
    fleet.publish(100)
    fleet.swarm.full = False
    fleet.router.swarms.swarm_drained(fleet.swarm.id)
    fleet.run(0.3)
    assert len(fleet.swarm.published) == 100
    fleet.confirm()
    fleet.run_until(lambda: (node(OTHER), EPOCH, 1) in fleet.swarm.heads)


async def test_no_head_is_announced_for_what_all_members_have_confirmed() -> None:
    fleet = Fleet()
    fleet.stand_by()
    fleet.pin()
    fleet.publish()
    fleet.run(0.3)
    fleet.confirm()
    fleet.run(60.0, step=0.5)
    assert fleet.gossiped() == [2]
    assert not any(seq for _, _, seq in fleet.swarm.heads)


# -- streams wait while a burst enters the swarm


async def test_streams_repairs_and_sync_wait_until_the_burst_has_left_the_hub() -> None:
    fleet, asker = with_stream_subscriber(), MEMBERS[-1]
    fleet.burst()
    counters = fleet.router.topics.by_name["a"].counters  # these routers share their metrics
    repaired = counters.repaired
    fleet.send_message(asker, "topic.repair", topic="a", author=node(PUBLISHER), epoch=EPOCH, **{"from": 50, "to": 50})
    fleet.send_message(asker, "topic.sync")
    fleet.run(0.3)
    assert len(fleet.streamed(STREAM)) < 30
    assert 50 not in fleet.streamed(asker)
    assert not fleet.received(asker, "topic.sync")
    fleet.confirm(MEMBERS[:2])
    fleet.run(0.3)
    assert fleet.streamed(STREAM) == list(range(1, 102))
    repair, sync = fleet.received(asker, "a", "topic.sync")[-2:]
    assert (repair["meta"]["seq"], sync["type"]) == (50, "topic.sync")
    assert counters.repaired == repaired + 1, "a stream that waited is no repair"


async def test_streams_do_not_wait_for_ever() -> None:
    fleet = with_stream_subscriber()
    fleet.burst()
    fleet.run(MAX_SWARM_FIRST + 0.1)
    assert fleet.streamed(STREAM) == list(range(1, 102))


async def test_a_queue_that_drains_while_streams_wait_is_filled_afterwards() -> None:
    fleet = with_stream_subscriber()
    fleet.subscribe(STREAM, "b")
    fleet.endpoint.full.add(STREAM)
    fleet.publish()
    fleet.send_message(PUBLISHER, "b")
    fleet.run(2.0)
    fleet.burst()
    fleet.drain(STREAM)
    assert fleet.streamed(STREAM, "b") == [1], "other topics do not wait"
    fleet.run(0.3)
    fleet.confirm()
    fleet.run(0.3)
    assert fleet.streamed(STREAM) == list(range(1, 103))


@pytest.mark.parametrize("policy", ["block", "drop_oldest", "disconnect"])
async def test_waiting_for_the_swarm_costs_a_stream_no_events(policy: str) -> None:
    fleet = with_stream_subscriber(policy, topics=TopicsConfig(ring_events=64))
    fleet.burst(300)
    fleet.run(MAX_SWARM_FIRST + 0.1)
    assert fleet.streamed(STREAM) == list(range(1, 302))


async def test_sync_is_answered_behind_a_repair_that_waits_for_room() -> None:
    fleet, asker = Fleet(), MEMBERS[0]
    fleet.publish(2)
    fleet.endpoint.full.add(asker)
    fleet.send_message(asker, "topic.repair", topic="a", author=node(PUBLISHER), epoch=EPOCH, **{"from": 1, "to": 1})
    fleet.send_message(asker, "topic.sync")
    fleet.drain(asker)
    assert [message["type"] for message in fleet.received(asker, "a", "topic.sync")] == ["a", "a", "a", "topic.sync"]
