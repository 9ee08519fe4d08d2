"""The behaviour that every Transport must have. Hub and spoke rely on nothing else."""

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
from broker.transport.combined import CombinedTransport
from broker.transport.memory import MemoryNetwork
from tests.targets.rig import TIMEOUT
from tests.transport.websocket.rig import a_client, a_server

HELLO = encode("hub.register", {"operations": []})
LIMIT = 70_000
BOUNDS = {"max_frame_bytes": LIMIT, "calls_queue_bytes": 262_144, "topics_queue_bytes": 131_072}


class Side:
    """A transport, and a handler that records its callbacks. Tests see them when their batch is done."""

    def __init__(self, transport, addrs=()):
        self.transport, self.addrs = transport, list(addrs)
        self.recorded, self._batch, self._more = defaultdict(list), [], asyncio.Event()

    def __getattr__(self, kind):
        return lambda *item: self._batch.append((kind, item))

    def frames(self, conn, frames):
        if b"bug" in frames:
            raise RuntimeError("a bug of the handler's")
        self._batch += [(conn, frame) for frame in frames]

    def batch_done(self, size):
        for kind, item in self._batch:
            self.recorded[kind].append(item)
        self._batch.clear()
        self._more.set()

    async def wait_for(self, *kinds):
        """Return the arguments of the next callback of one of these kinds, or, given a connection number, its next
        frame."""
        async with asyncio.timeout(TIMEOUT):
            while not (ready := [kind for kind in kinds if self.recorded[kind]]):
                self._more.clear()
                await self._more.wait()
        return self.recorded[ready[0]].pop(0)

    def addresses_of(self, hub):
        return [one for one in hub.addrs if ("://" in one) != isinstance(self.transport, ext.Endpoint)]

    async def dial(self, hub):
        self.transport.dial(7, hub.transport.node_id, self.addresses_of(hub))
        conn, *rest = await self.wait_for("opened")
        assert rest == [hub.transport.node_id, False, 7]
        self.transport.send(conn, [HELLO])
        return conn

    async def join(self, hub):
        """Connect to a hub. ``conn`` is then the connection's number on this side, and ``hub_conn`` its number at the
        hub."""
        self.conn = await self.dial(hub)
        self.hub_conn, *rest = await hub.wait_for("opened")
        assert rest == [self.transport.node_id, True, 0]
        assert decode(await hub.wait_for(self.hub_conn)) == decode(HELLO)
        return self


def attached(stack, transport, addrs=()):
    side = Side(transport, addrs)
    stack.callback(transport.close, 0.1)
    stack.callback(attach(transport, side) if isinstance(transport, ext.Endpoint) else transport.attach(side))
    return side


async def memory(stack):
    network = MemoryNetwork()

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
    """Create a hub on both transports, whose clients alternate between WebSocket and iroh."""
    hub, by_iroh = await iroh(stack)
    server, url = await stack.enter_async_context(a_server(hub.transport.node_id, **BOUNDS))
    stack.callback(server.attach(hub))
    hub.transport, hub.addrs = CombinedTransport(hub.transport, server), [*hub.addrs, url]
    kinds = itertools.cycle([lambda: attached(stack, a_client()), by_iroh])
    return hub, lambda: next(kinds)()


@pytest.fixture(params=[memory, iroh, websocket, both])
async def hub(request):
    """The accepting side. Its ``new_client()`` creates a side that can dial it."""
    async with AsyncExitStack() as stack:
        hub, hub.new_client = await request.param(stack)
        hub.transport.admit(open=True, allow=[], deny=[])
        yield hub


@pytest.fixture
async def spoke(hub):
    return await hub.new_client().join(hub)


async def test_an_outage_delays_no_input_and_a_peer_ends_before_it_returns():
    async with AsyncExitStack() as stack:
        hub, new_client = await memory(stack)
        hub.transport.admit(open=True, allow=[], deny=[])
        other, *fleet = [await new_client().join(hub) for _ in range(200)]
        for one in fleet:
            one.transport.close_connection(one.conn, 0, "")
        other.transport.send(other.conn, [b"next"])
        fleet[-1].transport.dial(7, hub.transport.node_id, [])
        await hub.wait_for(other.hub_conn)
        await hub.wait_for("opened")
        ended = [conn for conn, *_ in hub.recorded["closed"]]
        assert len(ended) < 100
        assert fleet[-1].hub_conn in ended
        assert {(await hub.wait_for("closed"))[0] for _ in fleet} == {one.hub_conn for one in fleet}


def numbered(number):
    return b"%060000d" % number


@pytest.mark.parametrize("lane", [CALLS, TOPICS])
async def test_frames_arrive_unchanged_and_in_order_both_ways(hub, spoke, lane):
    frames = [b"x" * size for size in (1, 125, 126, 127, 65_535, 65_536, LIMIT)] + ["naïve ☃ \0".encode()]
    assert spoke.transport.send(spoke.conn, frames, lane)
    packed = hub.transport.pack(frames)
    assert packed, "packed frames must be truthy, like a list of frames"
    assert hub.transport.send(spoke.hub_conn, packed, lane)
    assert [await hub.wait_for(spoke.hub_conn) for _ in frames] == frames
    assert [await spoke.wait_for(spoke.conn) for _ in frames] == frames
    assert hub.transport.stats(spoke.hub_conn).frames_received == len(frames) + 1


async def test_a_send_with_an_empty_or_too_large_frame_sends_nothing(hub, spoke):
    for bad in (b"", b"x" * (LIMIT + 1)):
        with pytest.raises(ValueError, match=r"empty|bytes"):
            hub.transport.send(spoke.hub_conn, [b"before", bad])
    hub.transport.send(spoke.hub_conn, [b"after"])
    assert await spoke.wait_for(spoke.conn) == b"after"


async def test_a_frame_over_the_receivers_limit_closes_the_connection(hub, spoke):
    spoke.transport.send(spoke.conn, [b"x" * (LIMIT + 1)])
    assert (await spoke.wait_for("closed"))[1::2] == (17, True)
    assert (await hub.wait_for("closed"))[1::2] == (17, False)


async def test_a_full_lane_refuses_frames_leaves_the_other_lane_free_and_reports_drained(hub, spoke):
    sent = next(n for n in range(2_000) if not hub.transport.send(spoke.hub_conn, [numbered(n)], TOPICS))
    assert hub.transport.send(spoke.hub_conn, [b"call"], CALLS)
    frames = [await spoke.wait_for(spoke.conn) for _ in range(sent + 1)]
    frames.remove(b"call")
    assert frames == [numbered(n) for n in range(sent)]
    assert await hub.wait_for("drained") == (spoke.hub_conn,)
    assert hub.transport.send(spoke.hub_conn, [b"more"], TOPICS)
    assert await spoke.wait_for(spoke.conn) == b"more"


async def test_a_fan_out_set_reaches_its_members_and_drops_closed_connections(hub):
    stays, leaves, ends = spokes = [await hub.new_client().join(hub) for _ in range(3)]
    group = hub.transport.group()
    assert all(group.add(one.hub_conn) for one in spokes)
    assert (len(group), group.send([b"all"])) == (3, [])
    assert [await one.wait_for(one.conn) for one in spokes] == [b"all"] * 3
    assert (group.remove(leaves.hub_conn), group.remove(leaves.hub_conn)) == (True, False)
    ends.transport.close_connection(ends.conn, 0, "")
    await hub.wait_for("closed")
    assert (group.send([b"one"]), group.add(ends.hub_conn), group.members()) == ([], False, [stays.hub_conn])
    hub.transport.send(leaves.hub_conn, [b"own"], TOPICS)
    assert (await stays.wait_for(stays.conn), await leaves.wait_for(leaves.conn)) == (b"one", b"own")


async def test_members_hold_no_reference_to_their_fan_out_set(hub, spoke):
    empty, used = hub.transport.group(), hub.transport.group()
    used.add(spoke.hub_conn)
    assert sys.getrefcount(used) == sys.getrefcount(empty)


async def test_a_member_whose_lane_is_full_gets_nothing_and_is_removed(hub, spoke):
    group = hub.transport.group()
    group.add(spoke.hub_conn)
    sent = next(n for n in range(2_000) if group.send([numbered(n)]) == [spoke.hub_conn])
    assert spoke.hub_conn not in group
    await hub.wait_for("drained")
    assert hub.transport.send(spoke.hub_conn, [b"end"], TOPICS)
    assert [await spoke.wait_for(spoke.conn) for _ in range(sent + 1)] == [*map(numbered, range(sent)), b"end"]


@pytest.mark.parametrize("code", [0, 1, 17, 34])
async def test_both_sides_get_the_first_close_code_and_reason_after_queued_calls(hub, spoke, code):
    reason = "why ☃ " * 15
    hub.transport.send(spoke.hub_conn, [b"last"])
    hub.transport.close_connection(spoke.hub_conn, code, reason)
    hub.transport.close_connection(spoke.hub_conn, 40, "again")
    assert await spoke.wait_for("closed") == (spoke.conn, code, reason, True)
    assert spoke.recorded[spoke.conn] == [b"last"]
    assert await hub.wait_for("closed") == (spoke.hub_conn, code, reason, False)
    assert (hub.transport.send(spoke.hub_conn, [b"late"]), hub.transport.stats(spoke.hub_conn)) == (False, None)
    before = spoke.hub_conn
    assert (await spoke.join(hub)).hub_conn != before


@pytest.mark.parametrize(("how", "code"), [("unlisted", 32), ("denied", 33), ("draining", 1)])
async def test_a_peer_that_is_no_longer_admitted_is_closed_and_cannot_reconnect(hub, spoke, how, code):
    friend = await hub.new_client().join(hub)
    deny = [spoke.transport.node_id] if how == "denied" else []
    allow = [friend.transport.node_id, *deny]
    assert hub.transport.admit(open=False, allow=allow, deny=deny, draining=how == "draining") == [spoke.hub_conn]
    assert (await spoke.wait_for("closed"))[1] == code
    spoke.opened = lambda conn, *_: spoke.transport.send(conn, [HELLO])
    spoke.transport.dial(99, hub.transport.node_id, spoke.addresses_of(hub))
    assert code in (await spoke.wait_for("closed", "dial_failed"))[1:3]
    await friend.join(hub)  # the next connection to open is not the refused peer's


async def test_datagrams_go_both_ways_and_to_fan_out_sets(hub, spoke):
    group = hub.transport.group()
    group.add(spoke.hub_conn)
    assert group.datagram(b"{}") == (1, 0)
    assert spoke.transport.send_datagram(spoke.conn, b"[]")
    assert (await spoke.wait_for("datagram"), await hub.wait_for("datagram")) == (
        (spoke.conn, b"{}"),
        (spoke.hub_conn, b"[]"),
    )


@pytest.mark.slow
async def test_dialling_the_wrong_node_id_fails_with_the_dials_token(hub):
    spoke = hub.new_client()
    spoke.transport.dial(9, ext.node_id(ext.generate_secret()), spoke.addresses_of(hub), timeout=1.0)
    assert (await spoke.wait_for("dial_failed"))[::2] == (9, None)


async def test_a_handler_that_raises_closes_only_that_connection(hub, spoke, caplog):
    other = await hub.new_client().join(hub)
    spoke.transport.send(spoke.conn, [b"bug"])
    assert (await spoke.wait_for("closed"))[1] == 2
    other.transport.send(other.conn, [b"fine"])
    assert await hub.wait_for(other.hub_conn) == b"fine"
    assert "a bug of the handler's" in caplog.text
