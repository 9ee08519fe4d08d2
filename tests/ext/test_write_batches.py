"""Tests of the batches in which a burst of messages shares one wake-up of the network thread."""

from __future__ import annotations

import time

import pytest

from broker import _gossip_ext as ext
from tests.ext.pair import connect, hub, node

MESSAGES = [b"%d" % number for number in range(20)]


def send_with_pauses(endpoint, conn):
    """Send as handlers do that take a moment each, which leaves the network thread time to send each message alone."""
    for message in MESSAGES:
        assert endpoint.send(conn, message)
        until = time.monotonic() + 0.000_1
        while time.monotonic() < until:
            pass


@pytest.mark.slow
def test_the_messages_of_a_batch_share_packets():
    with hub() as server, node() as client:
        near, far = connect(client, server)
        client.endpoint.write_at_once(near)
        counts = []
        for _ in range(50):
            before = client.endpoint.overview([]).quic["alkhub/1"]["packets_out"]
            assert ext.begin_batch()
            assert not ext.begin_batch()
            send_with_pauses(client.endpoint, near)
            ext.end_batch()
            assert server.frames(far, len(MESSAGES)) == MESSAGES
            counts.append(client.endpoint.overview([]).quic["alkhub/1"]["packets_out"] - before)
        assert sorted(counts)[len(counts) // 4] <= len(MESSAGES) // 2  # a busy machine splits some batches


def test_a_program_that_blocks_before_it_ends_a_batch_holds_nothing_back():
    with hub() as server, node() as client:
        near, far = connect(client, server)
        try:
            for _ in range(50):
                ext.begin_batch()
                send_with_pauses(client.endpoint, near)
                assert server.frames(far, len(MESSAGES)) == MESSAGES
        finally:
            ext.end_batch()
