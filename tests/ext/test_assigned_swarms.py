"""Swarms whose links are assigned, and what swarms cost once they are idle or have ended."""

import os

import pytest

from tests.ext.pair import wait_until
from tests.ext.rig import link
from tests.ext.swarms import ID, TOPIC, events, join, join_through, peers, publish, receive_events


def assigned(nodes):
    return [node.endpoint.join(TOPIC, ID) for node in nodes]


def send(nodes, swarms, seq, *receivers):
    publish(nodes[0], swarms[0], seq, events(nodes[0].node_id, seq, 1, "x" * 3_000))
    for index in receivers:
        assert list(receive_events(nodes[index], swarms[index], 1)) == [seq]


def test_a_spare_sends_nothing_until_the_parent_is_gone():
    with peers(3) as nodes:
        swarms = assigned(nodes)
        link(nodes, swarms, [None, None, None], spares=(1, 2))
        link(nodes, swarms, [None, 0, 0], spares=(1, 2))
        send(nodes, swarms, 1, 1, 2)
        by_parent, *by_spares = (node.endpoint.counters()["gossip_data_out"] for node in nodes)
        assert by_spares == [0, 0]
        assert 2 <= by_parent <= 4  # a new child's list of what it has can cross the event, which is then sent again
        nodes[0].endpoint.admit_peers([], [nodes[2].node_id])
        send(nodes, swarms, 2, 1, 2)


def test_a_new_parent_sends_what_its_child_has_missed_since_it_joined():
    with peers(3) as nodes:
        swarms = assigned(nodes)
        link(nodes, swarms, [None, 0, None])
        send(nodes, swarms, 1, 1)
        link(nodes, swarms, [None, 0, 0])
        send(nodes, swarms, 2, 1, 2)
        link(nodes, swarms, [None, 0, None])
        send(nodes, swarms, 3, 1)
        before = nodes[2].endpoint.counters()["gossip_data_in"]
        link(nodes, swarms, [None, 0, 1])
        assert list(receive_events(nodes[2], swarms[2], 1)) == [3]
        assert nodes[2].endpoint.counters()["gossip_data_in"] == before + 1


def test_a_late_child_gets_what_its_parent_has_had_since_it_was_assigned():
    with peers(3) as nodes:
        swarms = assigned(nodes[:2])
        link(nodes[:2], swarms, [None, 0])
        send(nodes, swarms, 1, 1)
        swarms[1].assign(nodes[0].node_id, [nodes[2].node_id], [], 10.0)
        send(nodes, swarms, 2, 1)
        send(nodes, swarms, 3, 1)
        swarms += assigned(nodes[2:])
        link(nodes, swarms, [None, 0, 1])
        assert list(receive_events(nodes[2], swarms[2], 2)) == [2, 3]


def test_the_parent_dials_a_child_that_cannot_dial_it():
    with peers(2) as nodes:
        nodes[1].endpoint.learn(nodes[0].node_id, [])
        link(nodes, swarms := assigned(nodes), [None, 0])
        send(nodes, swarms, 1, 1)


@pytest.mark.slow
def test_ended_swarms_leave_no_streams_open():
    with peers(2) as nodes:
        lasting = join(nodes)
        for _ in range(22):  # a connection has 1,024 streams
            ids = [os.urandom(32) for _ in range(50)]
            firsts = [join_through(nodes[0], [], TOPIC, one) for one in ids]
            seconds = [join_through(nodes[1], [nodes[0].node_id], TOPIC, one) for one in ids]
            wait_until(lambda seconds=seconds: all(swarm.neighbours() for swarm in seconds))
            for swarm in seconds:
                swarm.leave()
            wait_until(lambda firsts=firsts: not any(swarm.neighbours() for swarm in firsts))
        assert nodes[0].endpoint.counters()["gossip_stalled"] == 0
        send(nodes, lasting, 1, 1)
