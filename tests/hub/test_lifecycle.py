"""Starting and stopping hubs and connections: admission, ports, data directories, dialling and draining."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from broker import Event, Hub, HubConfig, Spoke, SpokeOptions, connect, keys
from broker import _gossip_ext as ext
from broker.errors import BindError, CallError, ConfigError, ConnectionLost, ExecutionFailed, Refused, Unreachable
from broker.hub import hub as hub_module
from broker.protocol.wire import CloseCode
from broker.runtime.binding import bind_exactly
from tests.ext.pair import node
from tests.hub.rig import disconnect_from_hub
from tests.rig import (
    FAST,
    FULL_BY_DEFAULT,
    TIMEOUT,
    MetricValues,
    Peer,
    a_hub,
    a_peer,
    conn_of,
    not_reading,
    serving,
    spokes,
    until,
)


async def echo(text: str) -> str:
    return text


@pytest.mark.parametrize(
    ("config", "code"),
    [
        ({"open": False}, CloseCode.NOT_ADMITTED),
        ({"open": True, "admission": {"deny": ["ME"]}}, CloseCode.BANNED),
        ({"open": False, "admission": {"allow": ["ME"], "deny": ["ME"]}}, CloseCode.BANNED),
        ({"open": False, "admission": {"allow": ["ME"]}, "access": FULL_BY_DEFAULT}, None),
        ({"open": False, "admission": {"admins": ["ME"]}}, None),
        ({"open": True}, None),
    ],
    ids=["nobody", "denied", "deny beats allow", "allowed", "admin", "open"],
)
async def test_admission_rules_decide_whether_connect_raises(config: dict[str, object], code: int | None) -> None:
    secret = ext.generate_secret()
    me = ext.node_id(secret)
    if "admission" in config:
        admission: dict[str, list[str]] = config["admission"]  # type: ignore[assignment]
        config = {**config, "admission": {key: [me] * len(value) for key, value in admission.items()}}
    async with a_hub(**config) as hub:
        if code is None:
            async with connect(hub.ticket, secret=secret, timeout=TIMEOUT) as spoke:
                assert spoke.hub_node_id == hub.node_id
            return
        with pytest.raises(Refused) as refused:
            async with connect(hub.ticket, secret=secret, timeout=3_600):  # a refusal does not wait for the timeout
                pass
        assert refused.value.close_code == code
        reason = "not_admitted" if code == CloseCode.NOT_ADMITTED else "banned"
        assert MetricValues(hub)("refused_total", reason=reason) >= 1
        assert MetricValues(hub)("connects_total") == 0


async def test_run_raises_a_refusal_and_returns_on_close() -> None:
    async with a_hub(open=False) as hub:
        with pytest.raises(Refused, match="admit"):
            await asyncio.wait_for(Spoke("out").run(hub.ticket), TIMEOUT)
    async with a_hub() as hub:
        app = Spoke("in", options=FAST)
        running = asyncio.create_task(app.run(hub.ticket))
        await until(lambda: app.connected)
        await app.close()
        await asyncio.wait_for(running, TIMEOUT)


@pytest.mark.parametrize("way", ["call", "direct call", "event"])
async def test_a_spoke_can_be_closed_by_its_own_handler(way: str) -> None:
    app, closed = Spoke("s", options=FAST), asyncio.Event()

    @app.operation("t.stop")
    async def stop() -> None:
        await app.close()
        closed.set()

    @app.on("t.stop")
    async def heard(_event: Event) -> None:
        await stop()

    async with a_hub() as hub, spokes(hub.ticket, "c") as (caller,):
        running = asyncio.create_task(app.run(hub.ticket))
        await app.wait_connected(TIMEOUT)
        await app.call("hub.topics")  # its answer comes after the hub has the listener
        if way == "event":
            await caller.publish("t.stop")
        else:
            if way == "direct call":
                await caller.direct("s")
            with pytest.raises(ExecutionFailed):
                await caller.call("t.stop")
        await asyncio.wait_for(asyncio.gather(running, closed.wait()), TIMEOUT)
        assert (app.connected, app.endpoint) == (False, None)


async def test_a_live_change_of_admission_ends_the_connection_and_keeps_it_out() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "good", "bad") as (good, bad):
        hub.router.endpoint.admit(open=True, allow=[], deny=[bad.node_id])
        await until(lambda: not bad.connected)
        assert await good.call("hub.topics") == []
        with pytest.raises(Refused) as refused:
            await bad.wait_connected(TIMEOUT)
        assert refused.value.close_code == CloseCode.BANNED
        assert [session.name for session in hub.router.sessions.values()] == ["good"]
        hub.router.endpoint.admit(open=True, allow=[], deny=[])
        await until(lambda: bad.connected)
        assert await bad.call("hub.topics") == []


async def test_two_connections_of_one_node_id_are_two_spokes() -> None:
    secret = ext.generate_secret()
    async with (
        a_hub() as hub,
        connect(hub.ticket, name="one", secret=secret) as one,
        connect(hub.ticket, name="two", secret=secret) as two,
        one.subscribe("a") as events,
    ):
        assert one.node_id == two.node_id
        assert {row["name"] for row in await one.call("hub.spokes")} == {"one", "two"}
        first, second = await one.publish("a", 1), await two.publish("a", 2)
        assert first.epoch != second.epoch, "each numbers for itself"
        got = [await anext(events), await anext(events)]
        assert sorted(event.detail for event in got) == [1, 2]
        await one.flush()
        await two.flush()
        assert events.verdict == "complete"


async def test_connections_per_node_id_are_limited() -> None:
    secret = ext.generate_secret()
    async with a_hub(limits={"connections_per_node": 1}) as hub, connect(hub.ticket, name="one", secret=secret) as one:
        async with a_peer(hub.ticket, hello=False, secret=secret) as two:
            two.send("hub.register", {"operations": []})
            assert (await two.wait_closed())[0] == CloseCode.LIMIT
        async with spokes(hub.ticket, "another") as (another,):
            assert await another.call("hub.topics") == []
        assert await one.call("hub.topics") == []
        assert MetricValues(hub)("refused_total", reason="limit") == 1


async def test_a_port_in_use_is_a_clear_error() -> None:
    async with a_hub() as hub:
        address = hub.router.endpoint.addrs()[0]
        with pytest.raises(BindError, match=address):
            async with a_hub(bind=address):
                pass
        async with spokes(hub.ticket, "s") as (spoke,):
            assert await spoke.call("hub.topics") == []


async def test_two_hubs_cannot_have_one_data_directory(tmp_path: Path) -> None:
    async with a_hub(data=tmp_path) as hub:
        with pytest.raises(ConfigError, match="in use by another live hub"):
            async with a_hub(data=tmp_path):
                pass
        ticket = hub.ticket
    async with a_hub(data=tmp_path) as hub:
        assert hub.ticket == ticket, "the key and the port last"


async def test_a_copy_of_a_live_hubs_data_directory_is_told_whose_port_and_identity_it_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.hub.hub.CLAIM_TIMEOUT", 0)
    async with a_hub(data=tmp_path / "one") as hub:
        shutil.copytree(tmp_path / "one", tmp_path / "two")
        with pytest.raises(BindError, match=rf"already in use.*\n.*the hub that {tmp_path / 'two'} belongs to") as told:
            async with a_hub(data=tmp_path / "two"):
                pass
        assert "0 for a free one" not in str(told.value)
        keys.write_state(tmp_path / "two", keys.HubState())
        with pytest.raises(ConfigError, match=rf"NodeId {hub.node_id} runs on this machine.*\nstop that hub.*--data"):
            async with a_hub(data=tmp_path / "two"):
                pass
    async with a_hub(data=tmp_path / "two") as successor:
        assert successor.node_id == hub.node_id


async def test_a_hub_starts_while_its_predecessor_stops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    keys.create(key := tmp_path / "hub.key")
    has_tried = asyncio.Event()

    async def stop_late(hub: Hub) -> None:
        await has_tried.wait()
        await hub.drain(0)

    async with a_hub(key=key) as hub, asyncio.TaskGroup() as tasks:
        claim = hub_module.claim_node_id
        monkeypatch.setattr(hub_module, "claim_node_id", lambda node_id: has_tried.set() or claim(node_id))
        tasks.create_task(stop_late(hub))
        async with a_hub(key=key) as successor:
            assert (successor.node_id, successor.ready, hub.ready) == (hub.node_id, True, False)


async def test_a_data_directory_stays_with_its_hub(tmp_path: Path) -> None:
    async with Hub(HubConfig(open=True, http="", data=tmp_path / "data")) as hub:
        first = hub.node_id
    keys.create(tmp_path / "other.key")
    with pytest.raises(ConfigError, match=rf"belongs to the hub {first[:10]}.*\n.*a directory of its own"):
        async with Hub(HubConfig(open=True, http="", data=tmp_path / "data", key=tmp_path / "other.key")):
            pass
    async with Hub(HubConfig(open=True, http="", data=tmp_path / "data")) as hub:
        assert hub.node_id == first


@pytest.mark.parametrize("key", [None, "mistyped.key"])
async def test_a_missing_key_is_named_and_not_replaced(tmp_path: Path, key: str | None) -> None:
    async with a_hub(data=tmp_path):
        (tmp_path / "hub.key").unlink()
    with pytest.raises(ConfigError, match=f"{key or 'hub.key'} is missing"):
        async with a_hub(data=tmp_path, key=key and tmp_path / key):
            pass
    assert not (tmp_path / (key or "hub.key")).exists()


async def test_a_stopped_hub_is_unreachable() -> None:
    async with a_hub() as hub:
        ticket = hub.ticket
    with pytest.raises(Unreachable):
        async with connect(ticket, timeout=0.5, options=SpokeOptions(dial_timeout=0.2)):
            pass


@pytest.mark.slow
async def test_a_draining_hub_finishes_its_calls_and_refuses_new_spokes() -> None:
    entered, go_on = asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        entered.set()
        await go_on.wait()
        return "done"

    async with a_hub() as hub, serving(hub.ticket, "s", t__slow=slow), spokes(hub.ticket, "caller") as (caller,):
        call = asyncio.create_task(caller.call("t.slow"))
        await entered.wait()
        assert (await hub.drain(0.05))["calls"] == 1
        draining = asyncio.create_task(hub.drain(TIMEOUT))
        with pytest.raises((ConnectionLost, Unreachable), match="going away"):  # and not Refused: it may come again
            async with connect(hub.ticket, timeout=0.5, options=FAST):
                pass
        assert not hub.ready
        go_on.set()
        assert await call == "done"
        assert await draining == {"calls": 0, "queued_bytes": 0}


async def test_a_spoke_retries_after_a_draining_hub_refused_it(tmp_path: Path) -> None:
    app = Spoke("early", options=FAST)
    async with a_hub(data=tmp_path) as hub:
        await hub.drain(TIMEOUT)
        running = asyncio.create_task(app.run(hub.ticket))
        await until(lambda: running.done() or hub.router.endpoint.counters()["connections_opened"] > 0)
    try:
        async with a_hub(data=tmp_path):
            await app.wait_connected(TIMEOUT)
    finally:
        await app.close()
        await running


async def test_a_spoke_that_drains_finishes_its_calls_and_gets_no_more() -> None:
    entered, go_on = asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        entered.set()
        await go_on.wait()
        return "done"

    async with a_hub() as hub, serving(hub.ticket, "s", t__slow=slow) as app, spokes(hub.ticket, "c") as (caller,):
        call = asyncio.create_task(caller.call("t.slow"))
        await entered.wait()
        draining = asyncio.create_task(app.drain(TIMEOUT))
        await until(lambda: not [row for row, _ in hub.router.calls.operations() if row.id == "t.slow"])
        with pytest.raises(CallError, match=r"t\.slow"):
            await caller.call("t.slow")
        go_on.set()
        assert await call == "done"
        assert await draining == 0


async def test_a_draining_spoke_answers_calls_that_were_in_transit() -> None:
    async with a_hub() as hub, serving(hub.ticket, "s", t__echo=echo) as app, spokes(hub.ticket, "c") as (caller,):
        with not_reading(app):
            call = asyncio.create_task(caller.call("t.echo", {"text": "x"}))
            await until(lambda: len(hub.router.calls))
            draining = asyncio.create_task(app.drain(TIMEOUT))
            await until(lambda: not [row for row, _ in hub.router.calls.operations() if row.id == "t.echo"])
            assert not draining.done()
        assert await draining == 0
        await app.close()
        assert await call == "x"


async def test_a_spoke_that_loses_its_hub_while_it_drains_waits_for_nothing() -> None:
    async with a_hub() as hub, serving(hub.ticket, "s", t__echo=echo) as app:
        with not_reading(app):
            draining = asyncio.create_task(app.drain(10 * TIMEOUT))
            await until(lambda: not [row for row, _ in hub.router.calls.operations() if row.id == "t.echo"])
            disconnect_from_hub(app, "a test")
        assert await asyncio.wait_for(draining, TIMEOUT) == 0


async def test_a_closing_spoke_starts_no_new_calls() -> None:
    entered, cancelled, go_on, begun = asyncio.Event(), asyncio.Event(), asyncio.Event(), []

    async def tidies_up() -> None:
        entered.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
            await go_on.wait()

    async def late() -> None:
        begun.append(1)

    async with (
        a_hub() as hub,
        serving(hub.ticket, "s", t__tidies_up=tidies_up, t__late=late) as app,
        spokes(hub.ticket, "c") as (caller,),
    ):
        calls = [asyncio.create_task(caller.call("t.tidies_up"))]
        await entered.wait()
        closing = asyncio.create_task(app.close())
        await cancelled.wait()
        calls.append(asyncio.create_task(caller.call("t.late")))
        await until(lambda: len(hub.router.calls) == 2)
        await app.call("hub.topics")  # its answer comes after what was asked before
        go_on.set()
        await closing
        assert [type(one) for one in await asyncio.gather(*calls, return_exceptions=True)] == [ExecutionFailed] * 2
        assert begun == []


async def test_the_hub_dials_a_spoke_and_dials_it_again() -> None:
    app = Spoke("dialled", options=SpokeOptions(accept=True))
    app.operation("t.echo")(echo)
    ticket = app.listen().encode()
    async with a_hub(dial=[ticket]) as hub, spokes(hub.ticket, "caller") as (caller,):
        await app.wait_connected(TIMEOUT)
        assert app.hub_node_id == hub.node_id
        await until(lambda: [row for row, _ in hub.router.calls.operations() if row.id == "t.echo"])
        assert await caller.call("t.echo", {"text": "x"}) == "x"
        hub.router.sessions.close(conn_of(hub, "dialled"), CloseCode.INTERNAL, "cut by a test")
        await until(lambda: app.counts()["connects"] == 2)
        await until(lambda: [row for row, _ in hub.router.calls.operations() if row.id == "t.echo"])
        assert await caller.call("t.echo", {"text": "y"}) == "y"
    await app.close()


async def test_a_spoke_that_cannot_be_dialled_yet_is_dialled_until_it_can() -> None:
    secret = ext.generate_secret()
    first = Spoke("dialled", secret=secret, options=SpokeOptions(accept=True))
    ticket = first.listen()
    await first.close()
    async with a_hub(dial=[ticket.encode()]) as hub:
        app = Spoke("dialled", secret=secret, options=SpokeOptions(accept=True, bind=ticket.addrs[0]))
        app.listen()
        await app.wait_connected(TIMEOUT)
        assert app.hub_node_id == hub.node_id
        await app.close()


async def test_a_listening_spoke_refuses_peers_without_its_secret_and_sends_them_nothing() -> None:
    app = Spoke("dialled", options=SpokeOptions(accept=True))
    app.operation("t.echo")(echo)
    ticket = app.listen()
    without = replace(ticket, secret=None).encode()
    for first in ({}, {"invite": "wrong"}, {"invite": 7}):
        async with a_peer(without, hello=False) as stranger:
            stranger.send("hub.register", {"operations": [], **first})
            code, reason = await stranger.wait_closed()
            assert (code, "neither the secret of its ticket" in reason) == (CloseCode.NOT_ADMITTED, True)
            assert stranger.received == []
    async with a_peer(without, hello=False) as stranger:
        stranger.send_frames(b"not JSON")
        assert (await stranger.wait_closed())[0] == CloseCode.NOT_ADMITTED
    assert app.hub_node_id == ""
    async with a_hub(dial=[without]) as wrong, a_hub(dial=[ticket.encode()]) as hub:
        await app.wait_connected(TIMEOUT)
        assert app.hub_node_id == hub.node_id != wrong.node_id
    await app.close()


@pytest.mark.slow
async def test_a_listening_spoke_takes_the_hubs_that_it_was_given() -> None:
    given, other = Peer(), Peer()
    app = Spoke("dialled", options=SpokeOptions(accept=True, hubs=(given.endpoint.node_id.upper(),)))
    ticket = replace(app.listen(), secret=None).encode()
    try:
        await other.dial(ticket)
        other.send("hub.register", {"operations": []})
        assert (await other.wait_closed())[0] == CloseCode.NOT_ADMITTED
        await given.hello(ticket)
        await app.wait_connected(TIMEOUT)
        assert app.hub_node_id == given.endpoint.node_id
    finally:
        await app.close()
        given.close()
        other.close()
    with pytest.raises(ValueError, match="not a NodeId"):
        Spoke("dialled", options=SpokeOptions(accept=True, hubs=("hub",)))


async def test_a_hub_that_fails_to_start_leaves_nothing_behind(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        async with a_hub(data=tmp_path, ticket_file=tmp_path / "no" / "such" / "directory"):
            pass
    async with a_hub(data=tmp_path) as hub:
        assert hub.ready


async def test_serve_forever_ends_with_close() -> None:
    async with Hub(HubConfig(open=True, http="")) as hub:
        serving_task = asyncio.create_task(hub.serve_forever())
        await asyncio.sleep(0)
        hub.close()
        await asyncio.wait_for(serving_task, TIMEOUT)
        assert not hub.ready


async def test_a_peer_that_dials_as_the_port_opens_is_told_to_retry(monkeypatch) -> None:
    codes = []

    def bind_and_dial(*arguments):
        endpoint = bind_exactly(*arguments)
        with node() as peer:
            peer.endpoint.dial(1, endpoint.node_id, endpoint.addrs())
            item = peer.wait(ext.DIAL_FAILED, ext.CLOSED)
            codes.append(item[3] if item[0] == ext.DIAL_FAILED else item[2])
        return endpoint

    monkeypatch.setattr("broker.hub.hub.bind_exactly", bind_and_dial)
    async with a_hub():
        assert codes == [CloseCode.GOING_AWAY]
