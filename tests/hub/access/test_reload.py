"""`Hub.reload`: new admission, access rules and certificates, and their effect on spokes that are connected."""

import asyncio
import logging
import ssl
from contextlib import AsyncExitStack
from itertools import count

import aiohttp
import pytest

from broker import Hub, HubConfig, Spoke, Will, connect
from broker.errors import AccessDenied, CallError, ConfigError, Refused
from broker.lab.authority import Authority
from tests.hub.access.rig import (
    NODE,
    SECRET,
    access,
    admin_of,
    closed_hub,
    identity,
    introduced_peers,
    pair,
    reload,
    spoke,
)
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, details, serving, take, until
from tests.spoke.gossip.rig import without_hub

OTHER_SECRET, OTHER = identity()


async def echo(n: int = 0):
    return n


async def ticks():
    for number in count():
        yield number
        await asyncio.sleep(0.01)


async def exhaust(iterator):
    async with asyncio.timeout(TIMEOUT):
        return [item async for item in iterator]


async def test_a_revoked_subscription_ends_and_the_others_miss_nothing():
    async with AsyncExitStack() as stack:
        hub, own, other = await stack.enter_async_context(pair())
        revoked = await stack.enter_async_context(own.subscribe("a"))
        kept = [await stack.enter_async_context(one.subscribe("b")) for one in (own, other)]
        await own.call("hub.topics")  # the hub has its subscriptions
        await other.publish("b", 1)
        reload(hub, access=access(subscribe=["b"]))
        await other.publish("a", "secret")
        await other.publish("b", 2)
        with pytest.raises(AccessDenied):
            await take(revoked, 1)
        for events in kept:
            assert details(await take(events, 2)) == [1, 2]
            assert [verdict.status for verdict in events.verdicts] == ["complete"]
        assert MetricValues(hub)("connects_total") == 2


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_publishing_is_revoked_and_granted_again(carrier, caplog):
    async with pair() as (hub, own, other), other.subscribe("t", since="start") as events:
        await own.publish("t", 1, carrier=carrier)
        await own.flush()
        assert details(await take(events, 1)) == [1]
        reload(hub, access=access(publish=[]))
        await own.call("hub.topics")  # the hub's earlier messages have arrived
        with pytest.raises(AccessDenied):  # noqa: PT012 - either call may report it
            await own.publish("t", 2, carrier=carrier)
            await own.flush(TIMEOUT)
        logged = caplog.text.count("the hub reports")
        for _ in range(3):
            with pytest.raises(AccessDenied):
                await own.publish("t", 2, carrier=carrier)
        assert caplog.text.count("the hub reports") == logged > 0
        reload(hub, access=access())
        await own.publish("t", 3, carrier=carrier)
        await own.flush(TIMEOUT)
        assert details(await take(events, 1)) == [3]


@pytest.mark.parametrize("confirm", [True, False])
async def test_the_refusal_of_an_event_that_had_left_by_gossip_says_so(confirm, monkeypatch):
    async with pair() as (hub, own, _):
        await own.publish("t", 1, carrier="gossip", confirm=True)
        monkeypatch.setattr(hub.router.swarms.by_topic["t"], "on_gossip", lambda *_: 1)  # it has not arrived yet
        monkeypatch.setattr(hub.router.swarms.by_topic["t"], "on_head", lambda *_: None)
        async with without_hub(hub, own):
            publishing = asyncio.create_task(own.publish("t", 2, carrier="gossip", confirm=confirm))
            publisher = own._runtime.publisher  # noqa: SLF001 - the first event may leave by gossip too
            await until(lambda: (publisher.newest_gossiped("t") or ("", 0))[1] == 2)
            reload(hub, access=access(publish=[]))
        with pytest.raises(AccessDenied, match="1 event had already left by gossip"):  # noqa: PT012 - either call
            await publishing
            await own.flush(TIMEOUT)


@pytest.mark.parametrize("granted_again", [False, True])
async def test_a_denial_waits_until_the_accepted_events_are_stored(granted_again, tmp_path, monkeypatch):
    async with pair(data=tmp_path) as (hub, own, _):
        await own.publish("t", "first", confirm=True)
        with monkeypatch.context() as stalled:
            stalled.setattr(hub.router.store, "schedule_commit", lambda *_: None)
            await until(lambda: hub.router.store._due is None)  # noqa: SLF001 - fault injection
            await own.publish("t", "accepted")
            await until(lambda: MetricValues(hub)("events_published_total") == 2)
            reload(hub, access=access(publish=[]))
            await own.publish("t", "denied")
            await until(lambda: MetricValues(hub)("access_denied_total") == 1)
            if granted_again:  # the denial cannot wait any longer, or later events would overtake it
                reload(hub, access=access())
                with pytest.raises(AccessDenied):
                    await own.flush(TIMEOUT)
                return
        hub.router.store.schedule_commit()
        with pytest.raises(AccessDenied, match="1 event of t was not accepted"):
            await own.flush(TIMEOUT)


async def test_a_refused_event_is_not_gossiped_later():
    async with pair() as (hub, own, other), other.subscribe("t", carrier="gossip"), own.subscribe("t") as echoed:
        await own.publish("t", "allowed", carrier="gossip", confirm=True)
        hub.router.swarms.by_topic["t"].overlay._next_turn += 3600  # noqa: SLF001 - as in a huge swarm, no invitation comes
        reload(hub, access=access(publish=[]))
        await own.publish("t", "denied")
        await until(lambda: MetricValues(hub)("access_denied_total"))
        await own.call("hub.topics")
        reload(hub, open=False, admission={"allow": [other.node_id]})
        await until(lambda: not own.connected)
        with pytest.raises(AccessDenied):
            await own.flush(TIMEOUT)
        reload(hub, open=True, access=access())
        await until(lambda: own.connected)
        await own.publish("t", "last", carrier="stream")
        while (detail := details(await take(echoed, 1))) != ["last"]:
            assert detail == ["allowed"]


async def test_delivered_events_are_acknowledged_before_the_next_is_denied():
    async with pair(limits={"publish_rate_per_node": 1}) as (hub, own, other), other.subscribe("t") as events:
        await events.settle(TIMEOUT)
        for number in range(100):  # the rate limit withholds their acknowledgement
            await own.publish("t", number)
        await take(events, 100)
        reload(hub, access=access(publish=[]))
        await own.publish("t", "denied")
        with pytest.raises(AccessDenied, match="1 event of t was not accepted"):
            await own.flush(TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("connected", [True, False])
async def test_a_swarm_gets_a_new_id_when_a_node_that_knows_it_loses_the_topic(connected):
    async with (
        pair(topics={"carrier": "gossip"}) as (hub, own, other),
        other.subscribe("t", since="start") as events,
        own.subscribe("t", since="start") as revoked,
        spoke(hub) as publisher,
    ):
        await publisher.publish("t", 1)
        assert details(await take(revoked, 1)) == [1]
        await until(lambda: (swarm := hub.router.swarms.by_topic.get("t")) and swarm.overlay.may_know_id(NODE))
        overlay = hub.router.swarms.by_topic["t"].overlay
        generation = overlay.generation
        reload(hub, access=access(call=[]))
        assert overlay.generation == generation
        if not connected:
            await own.close()
            await until(lambda: NODE not in hub.router.sessions.by_node)
        reload(hub, access=access(subscribe=[]))
        assert overlay.generation > generation
        await publisher.publish("t", 2)
        assert details(await take(events, 2)) == [1, 2]
        if connected:
            with pytest.raises(AccessDenied):
                await take(revoked, 1)


async def test_a_revoked_member_leaves_its_group_and_another_gets_its_event():
    async with pair(groups={"grace": 0}) as (hub, own, other), own.subscribe("jobs", group="g") as revoked:
        await other.publish("jobs", 1)
        await take(revoked, 1)
        async with other.subscribe("jobs", group="g") as remaining:
            reload(hub, access=access(subscribe=[]))
            assert details(await take(remaining, 1)) == [1]
            with pytest.raises(AccessDenied):
                await exhaust(revoked)


async def test_a_member_that_keeps_its_topics_is_not_disturbed():
    config = {"groups": {"grace": 0, "max_attempts": 1}}
    async with pair(**config) as (hub, own, other), own.subscribe("jobs", group="g") as jobs:
        await other.publish("jobs", 1)
        await take(jobs, 1)
        reload(hub, access=access(subscribe=["jobs"], call=["hub.*"]))
        await other.publish("jobs", 2)
        (event,) = await take(jobs, 1)
        assert (event.detail, event.redelivered) == (2, False)
        assert [row["dead"] for row in await other.call("hub.names")] == [0]


async def test_refused_operations_and_handlers_start_working_when_they_are_granted():
    app, seen = Spoke("app", secret=SECRET, options=FAST), set()
    app.operation(echo)

    @app.on("news")
    async def on_news(event):
        seen.add(event.type)

    @app.on("jobs", group="g")
    async def on_job(event):
        seen.add(event.type)

    async with a_hub(access=access(offer=[], subscribe=[])) as hub, spoke(hub) as other, AsyncExitStack() as stack:
        app.start(hub.ticket)
        stack.push_async_callback(app.close)
        await until(lambda: app.denied == {"echo"} and MetricValues(hub)("access_denied_total", action="subscribe") > 1)
        reload(hub, access=access())
        assert await other.call("echo", {"n": 3}) == 3
        async with asyncio.timeout(TIMEOUT):
            while seen != {"news", "jobs"}:
                await other.publish("news")
                await other.publish("jobs")
                await asyncio.sleep(0.02)
        assert (app.denied, MetricValues(hub)("connects_total")) == (set(), 2)
        reload(hub, access=access(offer=[]))
        await until(lambda: app.denied == {"echo"})


@pytest.mark.slow
@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize("action", ["call", "offer"])
async def test_a_revoked_right_ends_streams_and_direct_calls(action, direct):
    caller_secret, callee_secret = (SECRET, None) if action == "call" else (None, SECRET)
    async with (
        a_hub(access=access()) as hub,
        serving(hub.ticket, "callee", secret=callee_secret, echo=echo, ticks=ticks) as callee,
        spoke(hub, caller_secret) as caller,
    ):
        if direct:
            await caller.direct("callee")
        stream = aiter(caller.stream("ticks"))
        assert await anext(stream) == 0
        reload(hub, access=access(**{action: ["hub.*"]}))
        with pytest.raises(CallError):
            await exhaust(stream)
        await until(lambda: not introduced_peers(callee))
        with pytest.raises(CallError) as refusal:
            await caller.call("echo", timeout=0.2)
        assert refusal.value.code == ("ACCESS_DENIED" if action == "call" else "OPERATION_NOT_FOUND")


@pytest.mark.parametrize("state", ["plain", "an unspent invite", "draining"])
async def test_a_node_that_is_no_longer_admitted_is_disconnected(tmp_path, state):
    async with (
        closed_hub(tmp_path, admission={"allow": [NODE, OTHER]}) as hub,
        spoke(hub, SECRET) as own,
        serving(hub.ticket, "other", secret=OTHER_SECRET, echo=echo) as other,
    ):
        await own.direct("other")
        if state == "draining":
            await hub.drain(0)
        elif state != "plain":
            hub.router.admission.create_invite((), 60)
        reload(hub, admission={"allow": [OTHER]})
        await until(lambda: not own.connected and not introduced_peers(other))
        assert other.connected
        if state != "draining":
            reload(hub, admission={"allow": [NODE, OTHER]})
            await until(lambda: own.connected)


async def test_invites_and_bans_outlast_a_reload(tmp_path):
    async with closed_hub(tmp_path) as hub, admin_of(hub) as admin:
        used, unspent = [(await admin.call("hub.invite", {}))["ticket"] for _ in range(2)]
        await admin.call("hub.ban", {"node_id": OTHER})
        async with connect(used, secret=SECRET, options=FAST, timeout=TIMEOUT) as invited:
            reload(hub, admission={"allow": [OTHER]})
            for one in (invited, admin):
                await one.call("hub.topics")
        async with connect(unspent, options=FAST, timeout=TIMEOUT):
            pass
        with pytest.raises(Refused, match="banned"):
            async with spoke(hub, OTHER_SECRET):
                pass


async def test_a_refused_will_counts_once_it_is_granted():
    async with (
        a_hub(access=access(publish=[])) as hub,
        spoke(hub) as other,
        other.subscribe("gone", since="start") as wills,
    ):
        with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the exception makes the hub publish the will
            async with connect(hub.ticket, secret=SECRET, will=Will("gone", 1, after=0), timeout=TIMEOUT) as own:
                await own.call("hub.topics")
                reload(hub, access=access())
                raise ZeroDivisionError
        assert details(await take(wills, 1)) == [1]


async def test_a_reload_is_all_or_nothing_and_reports_its_result(tmp_path, caplog):
    caplog.set_level(logging.INFO, "broker")
    (tmp_path / "new").mkdir()
    authority = Authority(tmp_path / "new")
    old, new = Authority(tmp_path).issue("old", ["127.0.0.1"]), authority.issue("new", ["127.0.0.1"])
    async with a_hub(http="127.0.0.1:0", web={"cert": old.cert, "key": old.key}) as hub, spoke(hub) as connected:
        started = MetricValues(hub)("config_last_reload_success_timestamp_seconds")
        with pytest.raises(ConfigError, match=r"web\.cert"):
            reload(hub, open=False, web={"cert": new.cert, "key": old.key})
        await connected.call("hub.topics")
        assert hub.config.open
        assert MetricValues(hub)("config_last_reload_successful") == 0
        assert "the reload failed, so the previous settings stay: web.cert" in caplog.text

        changed = {"admission": {"deny": [NODE]}, "web": {"cert": new.cert, "key": new.key}}
        assert reload(hub, **changed, store={"engine": "redis://:hunter2@localhost"}) == ["store.engine"]
        assert f"admission.deny: added {NODE}" in caplog.text
        assert "only after a restart: store.engine" in caplog.text
        assert "hunter2" not in caplog.text
        assert (hub.config.admission.deny, hub.config.store.engine) == ((NODE,), None)
        assert MetricValues(hub)("config_last_reload_successful") == 1
        assert MetricValues(hub)("config_last_reload_success_timestamp_seconds") > started
        trust = ssl.create_default_context(cafile=authority.file)
        async with aiohttp.ClientSession() as http, http.get(hub.metrics_url, ssl=trust) as response:
            assert response.status == 200
        assert reload(hub, web={}) == ["web.cert", "web.key"]


def test_a_hub_that_is_not_running_cannot_reload():
    with pytest.raises(RuntimeError, match="not running"):
        Hub().reload(HubConfig())
