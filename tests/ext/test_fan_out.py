"""Fan-out of the same frames to many connections, including one that does not read."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from broker import _gossip_ext as ext
from tests.ext.pair import TIMEOUT, connect, hub, node, wait_until

MEMBER = """
import sys
from tests.ext.pair import ext, node

with node(idle_timeout=200) as member:
    member.endpoint.dial(1, sys.argv[1], sys.argv[2:])
    member.endpoint.send(member.wait(ext.OPENED)[1], b"hello")
    sys.stdin.read()
"""


def test_every_member_gets_every_frame_in_order() -> None:
    with ExitStack() as stack:
        h = stack.enter_context(hub(topics_queue_bytes=8_000_000))
        spokes = [stack.enter_context(node()) for _ in range(5)]
        ends = [connect(spoke, h) for spoke in spokes]
        group = h.endpoint.group()
        assert all(group.add(far) for _, far in ends)
        assert sorted(group.members()) == sorted(far for _, far in ends)
        events = [b"%d" % number * 100 for number in range(3000)]
        for start in range(0, len(events), 100):
            assert group.send(events[start : start + 100]) == []
        for spoke, (near, _) in zip(spokes, ends, strict=True):
            assert spoke.frames(near, len(events)) == events


def test_a_member_that_does_not_read_leaves_and_the_others_do_not_notice() -> None:
    with hub(topics_queue_bytes=300_000) as h, node(inbox_bytes=100_000) as deaf, node() as fine:
        deaf_near, deaf_far = connect(deaf, h)
        fine_near, fine_far = connect(fine, h)
        group = h.endpoint.group()
        group.add(deaf_far)
        group.add(fine_far)
        sent = 0
        left: list[int] = []
        while not left:
            left = group.send([b"%08d" % sent + b"." * 20_000])
            sent += 1
            assert sent < 2000, "no bound"
            fine.frames(fine_near, 1)
        assert left == [deaf_far]
        assert group.members() == [fine_far]
        assert deaf_far not in group
        assert h.endpoint.counters()["lane_full"] == 1
        # It reads again: DRAINED follows, it has all but the one that was refused, and may join again.
        got = deaf.frames(deaf_near, sent - 1)
        assert [int(frame[:8]) for frame in got] == list(range(sent - 1))
        assert h.wait(ext.DRAINED)[1] == deaf_far
        assert group.add(deaf_far)


@pytest.mark.slow
def test_members_that_are_deaf_stopped_or_gone_do_not_hold_up_a_burst_to_the_others() -> None:
    with ExitStack() as stack:
        h = stack.enter_context(hub(topics_queue_bytes=8_000_000, idle_timeout=200))
        stuck = [connect(stack.enter_context(node(inbox_bytes=100_000)), h)[1]]
        for fault in (signal.SIGSTOP, signal.SIGKILL):
            command = [sys.executable, "-c", MEMBER, h.node_id, *h.endpoint.addrs()]
            member = subprocess.Popen(command, cwd=Path(__file__).parents[2], stdin=subprocess.PIPE)
            stack.callback(stack.enter_context(member).kill)
            stuck.append(h.wait(ext.FRAMES)[1])
            h.wait(ext.OPENED, conn=stuck[-1])
            member.send_signal(fault)
        fine = stack.enter_context(node())
        ends = [connect(fine, h) for _ in range(3)]
        stack.callback(h.endpoint.close, 0.1)  # or it would wait for the stuck members
        events = [b"%08d" % number + b"." * 10_000 for number in range(100)]
        for _ in range(5):  # more than QUIC buffers at both ends
            for far in [*stuck, *dict(ends).values()]:
                assert h.endpoint.send(far, events, ext.TOPICS)
            for near, _ in ends:
                assert fine.frames(near, len(events)) == events
        assert all(h.endpoint.stats(far).frames_sent < 5 * len(events) for far in stuck)
        assert ext.CLOSED not in h.kinds()


def test_a_connection_that_ends_leaves() -> None:
    with hub() as h, node() as s, node() as other:
        near, far = connect(s, h)
        _, other_far = connect(other, h)
        group = h.endpoint.group()
        assert group.add(far)
        assert group.add(other_far)
        assert len(group) == 2
        s.endpoint.close_connection(near, 0, "")
        h.wait(ext.CLOSED, conn=far)
        assert group.members() == [other_far]
        assert group.send([b"x"]) == []
        assert not group.add(far)
        assert not group.remove(far)
        assert group.remove(other_far)
        assert len(group) == 0


def test_a_fan_out_set_that_outlives_its_endpoint_does_not_keep_the_port() -> None:
    """Otherwise a hub that had sent an event to a subscriber would use its whole timeout to close."""
    with hub() as h, node() as s:
        _, far = connect(s, h)
        group = h.endpoint.group()
        assert group.add(far)
        (address,) = h.endpoint.overview([]).sockets
        h.endpoint.close(TIMEOUT)
        with hub(bind=address) as again:  # before reading the set, which would drop ended members
            assert again.endpoint.overview([]).sockets == [address]
        assert group.members() == []


def test_packed_frames_can_be_sent_to_several_connections_and_keep_their_order() -> None:
    with ExitStack() as stack:
        h = stack.enter_context(hub())
        spokes = [stack.enter_context(node()) for _ in range(3)]
        ends = [connect(spoke, h) for spoke in spokes]
        events = [b"%d" % number + b"." * (number * 7 % 3000) for number in range(200)]
        packed = h.endpoint.pack(events)
        for spoke, (near, far) in zip(spokes, ends, strict=True):
            for lane in (ext.TOPICS, ext.CALLS):
                assert h.endpoint.send(far, b"first", lane)
                assert h.endpoint.send(far, packed, lane)
                assert h.endpoint.send(far, [b"last"], lane)
                assert spoke.frames(near, len(events) + 2) == [b"first", *events, b"last"]
            stats = h.endpoint.stats(far)
            assert stats is not None
            assert stats.frames_sent == 2 * (len(events) + 2)


def test_packed_frames_are_queued_all_or_none() -> None:
    with hub(topics_queue_bytes=300_000) as h, node(inbox_bytes=100_000) as deaf:
        near, far = connect(deaf, h)
        packed = h.endpoint.pack([b"a" * 40_000, b"b" * 40_000])
        sent = 0
        while h.endpoint.send(far, packed, ext.TOPICS):
            sent += 1
            assert sent < 1000, "no bound"
        assert h.endpoint.counters()["lane_full"] == 1
        assert [frame[:1] for frame in deaf.frames(near, 2 * sent)] == [b"a", b"b"] * sent
        assert h.wait(ext.DRAINED)[1] == far
        assert h.endpoint.send(far, packed, ext.TOPICS)
        deaf.endpoint.close_connection(near, 0, "")
        h.wait(ext.CLOSED, conn=far)
        assert not h.endpoint.send(far, packed, ext.TOPICS)


def test_pack_rejects_invalid_payloads() -> None:
    with hub(max_frame_bytes=100) as h:
        for wrong in ([b"x", b""], [b"x" * 101]):
            with pytest.raises(ValueError, match=r"empty|above max_frame_bytes"):
                h.endpoint.pack(wrong)
        with pytest.raises(TypeError):
            h.endpoint.pack(["text"])  # type: ignore[list-item]


def test_fan_out_and_direct_sends_keep_one_order() -> None:
    with hub() as h, node() as s:
        near, far = connect(s, h)
        group = h.endpoint.group()
        group.add(far)
        for number in range(0, 300, 3):
            h.endpoint.send(far, b"%d" % number, ext.TOPICS)
            group.send([b"%d" % (number + 1), b"%d" % (number + 2) + b" " * 2000])
        assert [int(frame) for frame in s.frames(near, 300)] == list(range(300))


def test_a_fan_out_set_rejects_invalid_payloads_and_connections() -> None:
    with hub(max_frame_bytes=100) as h:
        group = h.endpoint.group()
        assert group.send([]) == []
        with pytest.raises(ValueError, match="empty payload"):
            group.send([b""])
        with pytest.raises(ValueError, match="max_frame_bytes"):
            group.send([b"x" * 101])
        assert not group.add(42)


@pytest.mark.slow
def test_many_members() -> None:
    with hub() as h, node() as s:
        group = h.endpoint.group()
        ends = [connect(s, h) for _ in range(100)]
        for near, far in ends:
            assert group.add(far)
            s.endpoint.count_only(near)
        for _ in range(20):
            assert group.send([b"e" * 256] * 10) == []
        wait_until(lambda: s.endpoint.counters()["frames_in"] == 20_000)


def test_only_the_members_that_read_compressed_frames_are_sent_them() -> None:
    with hub() as h, node() as newer, node() as older:
        (newer_near, newer_far), (older_near, older_far) = connect(newer, h), connect(older, h)
        newer.endpoint.read_compressed(newer_near)
        h.endpoint.send_compressed(newer_far)
        group = h.endpoint.group()
        group.add(newer_far)
        group.add(older_far)
        events = [b'{"sensor":%d,"unit":"celsius","state":"running"}' % number for number in range(3000)]
        assert group.send(events) == []
        assert newer.frames(newer_near, len(events)) == older.frames(older_near, len(events)) == events
        wait_until(lambda: h.endpoint.stats(older_far).acknowledged_bytes > sum(map(len, events)))
        assert h.endpoint.stats(newer_far).acknowledged_bytes < sum(map(len, events)) / 4


def test_an_invalid_compressed_frame_closes_the_connection() -> None:
    with hub() as h, node() as spoke:
        near, far = connect(spoke, h)
        spoke.endpoint.read_compressed(near)
        assert h.endpoint.send(far, b"\x01\x03 and no zstd")
        assert h.wait(ext.CLOSED, conn=far)[2] == 18
        assert ext.FRAMES not in spoke.kinds()
