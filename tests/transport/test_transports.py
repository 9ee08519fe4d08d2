"""What every Transport keeps: hub and spoke rely on this and no more."""

import asyncio
import itertools
import sys
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest

from broker import _gossip_ext as ext
from broker.protocol.codec import decode, encode
from broker.runtime.ffi import attach
from broker.transport import CALLS, TOPICS
from broker.transport.both import Both
from broker.transport.memory import Network
from tests.targets.links import PATIENCE
from tests.transport.websocket.rig import a_client, a_server

HELLO = encode("hub.register", {"operations": []})
LIMIT = 70_000
BOUNDS = {"max_frame_bytes": LIMIT, "calls_queue_bytes": 262_144, "topics_queue_bytes": 131_072}


class Side:
    """A transport, and a handler that keeps what it is told. Tests hear of it when its batch is done."""

    def __init__(self, transport, addrs=()):
        self.transport, self.addrs = transport, list(addrs)
        self.told, self._batch, self._more = defaultdict(list), [], asyncio.Event()

    def __getattr__(self, kind):
        return lambda *item: self._batch.append((kind, item))

    def frames(self, conn, frames):
        if b"bug" in frames:
            raise RuntimeError("a bug of the handler's")
        self._batch += [(conn, frame) for frame in frames]

    def batch_done(self, size):
        for kind, item in self._batch:
            self.told[kind].append(item)
        self._batch.clear()
        self._more.set()

    async def hears(self, *kinds):
        """The next of a kind, or of a connection's frames."""
        async with asyncio.timeout(PATIENCE):
            while not (some := [kind for kind in kinds if self.told[kind]]):
                self._more.clear()
                await self._more.wait()
        return self.told[some[0]].pop(0)

    def way_to(self, hub):
        return [one for one in hub.addrs if ("://" in one) != isinstance(self.transport, ext.Endpoint)]

    async def dials(self, hub):
        self.transport.dial(7, hub.transport.node_id, self.way_to(hub))
        conn, *rest = await self.hears("opened")
        assert rest == [hub.transport.node_id, False, 7]
        self.transport.send(conn, [HELLO])
        return conn

    async def joins(self, hub):
        """``near`` is the connection's number here, ``far`` at the hub."""
        self.near = await self.dials(hub)
        self.far, *rest = await hub.hears("opened")
        assert rest == [self.transport.node_id, True, 0]
        assert decode(await hub.hears(self.far)) == decode(HELLO)
        return self


def attached(stack, transport, addrs=()):
    side = Side(transport, addrs)
    stack.callback(transport.close, 0.1)
    stack.callback(attach(transport, side) if isinstance(transport, ext.Endpoint) else transport.attach(side))
    return side


async def memory(stack):
    network = Network()

    def side(**bounds):
        return attached(stack, network.transport(ext.node_id(ext.generate_secret()), **bounds))

    return side(**BOUNDS), side


async def iroh(stack):
    def side(**options):
        endpoint = ext.Endpoint.bind(ext.generate_secret(), **options)
        return attached(stack, endpoint, endpoint.addrs())

    return side(accept=True, **BOUNDS), side


async def websocket(stack):
    server, url = await stack.enter_async_context(a_server(**BOUNDS))
    return attached(stack, server, [url]), lambda: attached(stack, a_client())


async def both(stack):
    """Spokes of either kind in turn."""
    hub, by_iroh = await iroh(stack)
    server, url = await stack.enter_async_context(a_server(hub.transport.node_id, **BOUNDS))
    stack.callback(server.attach(hub))
    hub.transport, hub.addrs = Both(hub.transport, server), [*hub.addrs, url]
    kinds = itertools.cycle([lambda: attached(stack, a_client()), by_iroh])
    return hub, lambda: next(kinds)()


@pytest.fixture(params=[memory, iroh, websocket, both])
async def hub(request):
    """``stranger()`` is one that can dial it."""
    async with AsyncExitStack() as stack:
        hub, hub.stranger = await request.param(stack)
        hub.transport.admit(open=True, allow=[], deny=[])
        yield hub


@pytest.fixture
async def spoke(hub):
    return await hub.stranger().joins(hub)


def numbered(number):
    return b"%060000d" % number


@pytest.mark.parametrize("lane", [CALLS, TOPICS])
async def test_frames_arrive_as_they_were_and_in_order_both_ways(hub, spoke, lane):
    frames = [b"x" * size for size in (1, 125, 126, 127, 65_535, 65_536, LIMIT)] + ["naïve ☃ \0".encode()]
    assert spoke.transport.send(spoke.near, frames, lane)
    packed = hub.transport.pack(frames)
    assert packed, "as a list of frames is"
    assert hub.transport.send(spoke.far, packed, lane)
    assert [await hub.hears(spoke.far) for _ in frames] == frames
    assert [await spoke.hears(spoke.near) for _ in frames] == frames
    assert hub.transport.stats(spoke.far).frames_received == len(frames) + 1


async def test_a_send_with_an_empty_or_too_large_frame_sends_nothing(hub, spoke):
    for bad in (b"", b"x" * (LIMIT + 1)):
        with pytest.raises(ValueError, match=r"empty|bytes"):
            hub.transport.send(spoke.far, [b"before", bad])
    hub.transport.send(spoke.far, [b"after"])
    assert await spoke.hears(spoke.near) == b"after"


async def test_who_sends_more_than_the_other_takes_is_closed(hub, spoke):
    spoke.transport.send(spoke.near, [b"x" * (LIMIT + 1)])
    assert (await spoke.hears("closed"))[1::2] == (17, True)
    assert (await hub.hears("closed"))[1::2] == (17, False)


async def test_a_full_lane_refuses_leaves_the_other_free_and_says_when_it_has_room(hub, spoke):
    sent = next(n for n in range(2_000) if not hub.transport.send(spoke.far, [numbered(n)], TOPICS))
    assert hub.transport.send(spoke.far, [b"call"], CALLS)
    frames = [await spoke.hears(spoke.near) for _ in range(sent + 1)]
    frames.remove(b"call")
    assert frames == [numbered(n) for n in range(sent)]
    assert await hub.hears("drained") == (spoke.far,)
    assert hub.transport.send(spoke.far, [b"more"], TOPICS)
    assert await spoke.hears(spoke.near) == b"more"


async def test_a_group_reaches_its_members_and_loses_who_ends(hub):
    stays, leaves, ends = spokes = [await hub.stranger().joins(hub) for _ in range(3)]
    group = hub.transport.group()
    assert all(group.add(one.far) for one in spokes)
    assert (len(group), group.send([b"all"])) == (3, [])
    assert [await one.hears(one.near) for one in spokes] == [b"all"] * 3
    assert (group.remove(leaves.far), group.remove(leaves.far)) == (True, False)
    ends.transport.close_connection(ends.near, 0, "")
    await hub.hears("closed")
    assert (group.send([b"one"]), group.add(ends.far), group.members()) == ([], False, [stays.far])
    hub.transport.send(leaves.far, [b"own"], TOPICS)
    assert (await stays.hears(stays.near), await leaves.hears(leaves.near)) == (b"one", b"own")


async def test_a_group_that_is_dropped_is_not_held_by_its_members(hub, spoke):
    empty, used = hub.transport.group(), hub.transport.group()
    used.add(spoke.far)
    assert sys.getrefcount(used) == sys.getrefcount(empty)


async def test_a_member_whose_lane_is_full_gets_nothing_and_has_left(hub, spoke):
    group = hub.transport.group()
    group.add(spoke.far)
    sent = next(n for n in range(2_000) if group.send([numbered(n)]) == [spoke.far])
    assert spoke.far not in group
    await hub.hears("drained")
    assert hub.transport.send(spoke.far, [b"end"], TOPICS)
    assert [await spoke.hears(spoke.near) for _ in range(sent + 1)] == [*map(numbered, range(sent)), b"end"]


@pytest.mark.parametrize("code", [0, 1, 17, 34])
async def test_the_first_close_comes_to_both_with_code_and_reason_after_the_calls(hub, spoke, code):
    reason = "why ☃ " * 15
    hub.transport.send(spoke.far, [b"last"])
    hub.transport.close_connection(spoke.far, code, reason)
    hub.transport.close_connection(spoke.far, 40, "again")
    assert await spoke.hears("closed") == (spoke.near, code, reason, True)
    assert spoke.told[spoke.near] == [b"last"]
    assert await hub.hears("closed") == (spoke.far, code, reason, False)
    assert (hub.transport.send(spoke.far, [b"late"]), hub.transport.stats(spoke.far)) == (False, None)
    before = spoke.far
    assert (await spoke.joins(hub)).far != before


@pytest.mark.parametrize(("how", "code"), [("unlisted", 32), ("denied", 33), ("draining", 1)])
async def test_who_is_not_admitted_any_more_is_closed_and_stays_out(hub, spoke, how, code):
    friend = await hub.stranger().joins(hub)
    deny = [spoke.transport.node_id] if how == "denied" else []
    allow = [friend.transport.node_id, *deny]
    assert hub.transport.admit(open=False, allow=allow, deny=deny, draining=how == "draining") == [spoke.far]
    assert (await spoke.hears("closed"))[1] == code
    spoke.opened = lambda conn, *_: spoke.transport.send(conn, [HELLO])
    spoke.transport.dial(99, hub.transport.node_id, spoke.way_to(hub))
    assert code in (await spoke.hears("closed", "dial_failed"))[1:3]
    await friend.joins(hub)  # and the next that opens is not the other


async def test_datagrams_go_both_ways_and_to_groups(hub, spoke):
    group = hub.transport.group()
    group.add(spoke.far)
    assert group.datagram(b"{}") == (1, 0)
    assert spoke.transport.send_datagram(spoke.near, b"[]")
    assert (await spoke.hears("datagram"), await hub.hears("datagram")) == ((spoke.near, b"{}"), (spoke.far, b"[]"))


async def test_a_dial_of_another_than_is_there_fails_with_its_token(hub):
    spoke = hub.stranger()
    spoke.transport.dial(9, ext.node_id(ext.generate_secret()), spoke.way_to(hub), timeout=1.0)
    assert (await spoke.hears("dial_failed"))[::2] == (9, None)


async def test_a_handler_that_raises_costs_one_connection(hub, spoke, caplog):
    other = await hub.stranger().joins(hub)
    spoke.transport.send(spoke.near, [b"bug"])
    assert (await spoke.hears("closed"))[1] == 2
    other.transport.send(other.near, [b"fine"])
    assert await hub.hears(other.far) == b"fine"
    assert "a bug of the handler's" in caplog.text
