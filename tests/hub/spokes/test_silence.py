"""What a hub does with a spoke that is connected but silent. The tests choose what the transport reports as silent;
tests/nat/test_outages.py has real outages."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.errors import ExecutionFailed, ValidationFailed
from broker.protocol.liveness import Liveness
from tests.groups.rig import idle, publish, row, stage, stored, working
from tests.hub.gossip.rig import EPOCH, a_gossip_peer, gossip_peers, has_all_reports, publishes, says, tolerate_lag
from tests.hub.spokes.rig import announce
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, conn_of, details, not_reading, serving, take, until

SECONDS = {Liveness.SILENT: 3.0, Liveness.ABSENT: 6.0}
SILENT, ABSENT, RESPONSIVE = Liveness.SILENT, Liveness.ABSENT, Liveness.RESPONSIVE


@pytest.fixture
def become(monkeypatch):
    """Return a function that makes the hub find a connection silent, absent or responsive."""
    by_node = {}
    monkeypatch.setattr(ext.Endpoint, "silences", lambda endpoint: list(by_node.get(endpoint.node_id, {}).items()))

    async def change(hub, who, liveness):
        session = hub.router.sessions[conn_of(hub, who) if isinstance(who, str) else who]
        silences = by_node.setdefault(hub.node_id, {})
        silences.pop(session.peer, None)
        if liveness in SECONDS:
            silences[session.peer] = SECONDS[liveness]
        await until(lambda: session.liveness is liveness)

    return change


def answers(value):
    async def who() -> str:
        return value

    return who


async def test_calls_go_to_the_providers_that_were_heard_last(become):
    async with (
        a_hub() as hub,
        a_peer(hub.ticket, name="a", operations=("who",)) as a,
        a_peer(hub.ticket, name="b", operations=("who",)) as b,
        connect(hub.ticket) as caller,
    ):

        async def answered_by(peer):
            for _ in range(4):
                call = asyncio.ensure_future(caller.call("who"))
                request = await peer.receive("call.requested")
                peer.send("call.responded", {"requestId": request["requestId"], "output": 1})
                assert await call == 1

        await become(hub, "a", SILENT)
        await answered_by(b)
        await become(hub, "b", ABSENT)
        await answered_by(a)
        await become(hub, "a", ABSENT)
        await become(hub, "b", RESPONSIVE)
        await answered_by(b)


async def test_a_call_waits_for_an_absent_provider(become):
    async with a_hub() as hub, a_peer(hub.ticket, name="a", operations=("who",)) as a, connect(hub.ticket) as caller:
        early = asyncio.ensure_future(caller.call("who"))
        requests = [await a.receive("call.requested")]
        await become(hub, "a", ABSENT)
        late = asyncio.ensure_future(caller.call("who"))
        requests.append(await a.receive("call.requested"))
        for request in requests:
            a.send("call.responded", {"requestId": request["requestId"], "output": 1})
        assert (await early, await late) == (1, 1)


async def test_a_roll_call_lists_an_absent_provider_as_missing_without_waiting(become):
    async with (
        a_hub() as hub,
        a_peer(hub.ticket, name="dead", operations=("who",)) as dead,
        connect(hub.ticket) as caller,
        asyncio.timeout(TIMEOUT),
    ):
        async with serving(hub.ticket, "live", who=answers("live")):
            waiting = asyncio.ensure_future(caller.roll_call("who", timeout=600))
            request = await dead.receive("call.requested")
            await become(hub, "dead", SILENT)
            assert not waiting.done()
            await become(hub, "dead", ABSENT)
            await dead.receive("call.aborted", requestId=request["requestId"])
            for result in (await waiting, await caller.roll_call("who", timeout=600)):
                assert ([one.output for one in result.answers], len(result.missing)) == (["live"], 1)
        await until(lambda: len(hub.router.sessions) == 2)
        result = await caller.roll_call("who", timeout=600)
        assert (len(result.answers), len(result.missing)) == (0, 1)
        assert (len(hub.router.calls), hub.router.calls.legs) == (0, 0)


async def test_operators_see_who_is_silent(become):
    async with a_hub() as hub, a_peer(hub.ticket, name="a", operations=("who",)), connect(hub.ticket, name="b") as b:

        async def seen():
            spokes = {one["name"]: one["silent_for"] >= 3 for one in await b.call("hub.spokes")}
            (operation,) = [one for one in await b.call("hub.operations") if one["operation"] == "who"]
            return spokes, operation["spokes"][0].get("silent"), MetricValues(hub)("spokes_silent")

        await become(hub, "a", SILENT)
        assert await seen() == ({"a": True, "b": False}, True, 1)
        await become(hub, "a", RESPONSIVE)
        assert await seen() == ({"a": False, "b": False}, None, 0)


@pytest.mark.parametrize("restarts", ["before it is absent", "afterwards"])
@pytest.mark.parametrize("same", ["key", "name"])
async def test_a_restarted_provider_ends_the_calls_that_wait_for_its_past_run(become, same, restarts):
    secret = ext.generate_secret()
    async with (
        a_hub() as hub,
        a_peer(hub.ticket, name="old", operations=("who",), secret=secret) as old,
        connect(hub.ticket) as caller,
    ):
        conn, call = conn_of(hub, "old"), asyncio.ensure_future(caller.call("who", timeout=600))
        await old.receive("call.requested")
        await become(hub, conn, ABSENT if restarts == "afterwards" else SILENT)
        name, key = ("new", secret) if same == "key" else ("old", None)
        async with serving(hub.ticket, name, secret=key, who=answers("new")):
            assert await caller.call("who") == "new"
            if restarts != "afterwards":
                assert not call.done()
                await become(hub, conn, ABSENT)
            with pytest.raises(ExecutionFailed) as failure:
                await asyncio.wait_for(call, TIMEOUT)
            assert failure.value.retryable


@pytest.mark.parametrize(("earlier", "operation"), [(1, "who"), (0, "other")])
async def test_a_namesake_is_no_restart_in_a_fleet_or_with_other_operations(become, earlier, operation):
    async with a_hub() as hub, a_peer(hub.ticket, name="same", operations=("who",)), AsyncExitStack() as stack:
        conn = conn_of(hub, "same")
        for _ in range(earlier):
            await stack.enter_async_context(a_peer(hub.ticket, name="same", operations=("who",)))
        await become(hub, conn, SILENT)
        await stack.enter_async_context(a_peer(hub.ticket, name="same", operations=(operation,)))
        await become(hub, conn, ABSENT)
        assert not hub.router.sessions[conn].closing


@pytest.mark.parametrize("limit", ["connections_per_node", "connections"])
async def test_an_absent_spoke_gives_way_at_a_limit_of_connections(become, limit):
    secret = ext.generate_secret()
    async with a_hub(limits={limit: 1}) as hub, a_peer(hub.ticket, name="old", secret=secret):
        await become(hub, "old", ABSENT)
        async with a_peer(hub.ticket, name="new", secret=secret if limit == "connections_per_node" else None):
            await until(lambda: [one.name for one in hub.router.sessions.values()] == ["new"])


async def test_a_name_is_not_ambiguous_because_of_a_silent_namesake(become):
    async with (
        a_hub() as hub,
        a_peer(hub.ticket, name="shop") as old,
        serving(hub.ticket, "shop", who=answers("new")) as new,
        connect(hub.ticket) as caller,
    ):
        request = {"spoke": "shop", "addrs": [], "relays": []}
        with pytest.raises(ValidationFailed, match="several spokes"):
            await caller.call("hub.introduce", request)
        await become(hub, *hub.router.sessions.by_node[old.endpoint.node_id], SILENT)
        assert (await caller.call("hub.introduce", request))["id"] == new.node_id


async def test_a_draining_hub_does_not_wait_for_an_absent_provider(become):
    async with a_hub() as hub, a_peer(hub.ticket, name="a", operations=("who",)) as a, connect(hub.ticket) as caller:
        call = asyncio.ensure_future(caller.call("who", timeout=600))
        await a.receive("call.requested")
        await become(hub, "a", ABSENT)
        assert await hub.drain(TIMEOUT) == {"calls": 0, "queued_bytes": 0}
        with pytest.raises(ExecutionFailed):
            await call


@pytest.mark.parametrize("in_order", [False, True])
@pytest.mark.parametrize("liveness", [SILENT, ABSENT])
async def test_a_silent_group_member_gets_no_events_until_it_is_heard(become, liveness, in_order):
    done = []

    def work(who):
        async def handle(event):
            done.append((who, event.detail))

        return handle

    async with stage() as (hub, admin), working(hub, work("first"), "first", in_order=in_order) as first:
        await publish(admin, [0])
        await until(lambda: done)
        await idle(hub)
        async with working(hub, work("second"), "second", in_order=in_order):
            with not_reading(first):
                await become(hub, "first", liveness)
                await publish(admin, [1, 2, 3])
                await idle(hub)
        await become(hub, "first", RESPONSIVE)
        await publish(admin, [4])
        await until(lambda: len(done) == 5)
    assert done == [("first", 0), ("second", 1), ("second", 2), ("second", 3), ("first", 4)]


@pytest.mark.parametrize("grace", [0.2, 600])
async def test_an_absent_member_keeps_its_event_for_the_grace_period(become, grace):
    begun, go = [], asyncio.Event()

    async def work(event):
        begun.append(event.tries)
        if not event.tries:
            await go.wait()

    async with stage({"grace": grace, "session_timeout": 600}) as (hub, admin), working(hub, work, "first") as first:
        await publish(admin, [1])
        await until(lambda: begun)
        conn = conn_of(hub, "first")
        async with working(hub, work, "second"):
            with not_reading(first):
                await become(hub, conn, ABSENT)
                if grace < TIMEOUT:
                    await until(lambda: begun == [0, 1])
            await become(hub, conn, RESPONSIVE)
            await until(lambda: "first" in row(hub)["members"])
            go.set()
            await idle(hub)
    assert begun == ([0, 1] if grace < TIMEOUT else [0])


async def test_a_member_does_not_start_an_event_that_was_reassigned_during_its_outage(become, monkeypatch):
    done = []

    def work(who):
        async def handle(event):
            done.append((who, event.detail))

        return handle

    async with stage({"grace": 0}) as (hub, admin), working(hub, work("first"), "first") as first:
        await publish(admin, [0])
        await until(lambda: done)
        await idle(hub)
        with not_reading(first):
            await publish(admin, [1])
            await until(lambda: row(hub)["out"] == 1)
            await become(hub, "first", ABSENT)
            async with working(hub, work("second"), "second"):
                await idle(hub)
            polls, at_hub = [], ext.Endpoint.silences
            with monkeypatch.context() as patch:

                def silences(endpoint):
                    if endpoint is not first.endpoint:
                        return at_hub(endpoint)
                    polls.append(1)
                    return [(conn, 3.0) for conn, _ in endpoint.overview(()).paths]

                patch.setattr(ext.Endpoint, "silences", silences)
                await until(lambda: polls)
        await become(hub, "first", RESPONSIVE)
        await publish(admin, [2])
        await until(lambda: ("first", 2) in done)
    assert done == [("first", 0), ("second", 1), ("first", 2)]


async def test_an_absent_spoke_goes_offline_and_comes_back_with_its_will(become):
    async with (
        a_hub() as hub,
        connect(hub.ticket) as spoke,
        spoke.subscribe("state") as wills,
        spoke.subscribe("hub.presence.*") as presence,
    ):
        await presence.settle(TIMEOUT)
        async with a_peer(hub.ticket, name="door") as door:
            await announce(door, 0)
            await become(hub, "door", SILENT)
            assert await stored(hub, "state", "start") == []
            await become(hub, "door", ABSENT)
            assert details(await take(wills, 1)) == ["gone"]
            await become(hub, "door", RESPONSIVE)
            assert [one["online"] for one in details(await take(presence, 3))] == [True, False, True]
        assert details(await take(wills, 1)) == ["gone"]


@pytest.mark.slow
async def test_an_absence_shorter_than_the_wills_delay_publishes_nothing(become):
    async with a_hub() as hub, a_peer(hub.ticket, name="door") as door, a_peer(hub.ticket, name="later") as later:
        await announce(door, 2)
        await announce(later, 2)
        await become(hub, "door", ABSENT)
        await become(hub, "door", RESPONSIVE)
        async with connect(hub.ticket) as spoke, spoke.subscribe("state", since="start") as wills:
            await become(hub, "later", ABSENT)
            assert [one.meta["will"] for one in await take(wills, 1)] == [later.endpoint.node_id]


async def test_receipts_list_an_absent_subscriber_as_offline(become):
    async with a_hub() as hub, a_peer(hub.ticket, name="door") as door, connect(hub.ticket) as spoke:
        door.send("__subscribe", {"topics": ["a"]})
        await until(lambda: hub.router.subscriptions.match("a"))
        for liveness, status in ((SILENT, "unreported"), (ABSENT, "offline"), (RESPONSIVE, "unreported")):
            await become(hub, "door", liveness)
            receipts = await spoke.call("hub.receipts", {"topic": "a", "epoch": EPOCH, "seq": 1})
            assert receipts["counts"] == {status: 1}


@pytest.mark.slow
async def test_a_swarm_does_not_wait_for_an_absent_member(become, monkeypatch):
    tolerate_lag(monkeypatch)
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", "y", want=True, reports=False) as (x, y),
        a_gossip_peer(hub, "z", reports=False) as z,
    ):
        swarm = hub.router.swarms.by_topic["a"]
        z.send("__subscribe", {"topics": ["a"], "patience": 60.0})
        await z.until_joined(hub)
        await publishes(x, swarm, 100)
        says(y, x, 100)
        await until(lambda: swarm.membership.progress.next_due() is not None)
        z.stop_reading()  # or it would report the loss of its parent, and so be back
        await become(hub, "z", ABSENT)
        await until(lambda: has_all_reports(hub, "a"))
        async with a_gossip_peer(hub, "new", reports=False) as new:
            new.subscribe("a")
            named = {one["id"] for one in (await new.receive("topic.swarm"))["bootstrap"]}
            assert named - {hub.node_id} == {x.node_id, y.node_id}


async def test_the_hub_asks_members_for_the_events_of_an_absent_publisher(become):
    async with a_hub(topics={"carrier": "gossip"}) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        await publishes(x, hub.router.swarms.by_topic["a"], 1)
        await until(lambda: x.gossip("a", 3, 3))
        await x.receive("topic.repair")
        x.stop_reading()
        await become(hub, "x", ABSENT)
        assert (await y.receive("topic.repair"))["author"] == x.node_id


async def test_the_hub_probes_only_the_spokes_on_which_something_depends(monkeypatch):
    probed = {}
    monkeypatch.setattr("broker.hub.spokes.silence.UPDATE_INTERVAL", 0)
    monkeypatch.setattr(ext.Endpoint, "set_awaited", lambda endpoint, conns: probed.update({endpoint.node_id: conns}))
    async with (
        a_hub() as hub,
        a_peer(hub.ticket, name="door") as door,
        a_peer(hub.ticket, name="patient") as patient,
        a_peer(hub.ticket, name="provider", operations=("who",)) as provider,
        connect(hub.ticket, name="worker") as worker,
        connect(hub.ticket, name="caller") as caller,
        worker.subscribe("jobs", group="workers"),
    ):

        def names():
            return {hub.router.sessions[conn].name for conn in probed.get(hub.node_id, ())}

        await announce(door, 10)
        await announce(patient, 30)
        call = asyncio.ensure_future(caller.call("who"))
        await until(lambda: names() == {"door", "provider", "worker"})
        request = await provider.receive("call.requested")
        provider.send("call.responded", {"requestId": request["requestId"], "output": 1})
        await call
        await until(lambda: names() == {"door", "worker"})
        await until(lambda: probed.get(worker.node_id) and probed.get(caller.node_id) == [])


async def test_the_long_delay_of_a_will_includes_the_time_that_not_probing_has_cost(become, monkeypatch):
    monkeypatch.setattr("broker.hub.groups.presence.UNPROBED_LAG", 600)
    async with (
        a_hub() as hub,
        connect(hub.ticket) as spoke,
        spoke.subscribe("state") as wills,
        a_peer(hub.ticket, name="door") as door,
    ):
        await announce(door, 600)
        await become(hub, "door", ABSENT)
        assert details(await take(wills, 1)) == ["gone"]
