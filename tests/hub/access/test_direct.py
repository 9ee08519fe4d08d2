"""Access control on direct connections: invalid and stolen grants, bans, and calls that a grant does not cover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from broker import Hub, Spoke, SpokeOptions
from broker import _gossip_ext as ext
from broker.errors import AccessDenied, ExecutionFailed
from broker.protocol.wire import CloseCode
from tests.hub.access.rig import (
    admin_of,
    advance_hub_time,
    closed_hub,
    config_with,
    identity,
    introduced_peers,
    issued_grants,
    pending_connections,
    respond_on_another_connection,
    sign_as,
    wait_for_dial,
)
from tests.rig import FAST, TIMEOUT, MetricValues, Peer, a_hub, a_peer, serving, until
from tests.spoke.direct.rig import Shop, link, links

QUIET = SpokeOptions(gossip=False, direct=True, backoff_first=0.01, backoff_most=0.05)
"""Options without gossip, so that the spoke knows only the peers that it is introduced to."""


async def grant_of(hub: Hub, secret: bytes, spoke: str) -> dict[str, Any]:
    """Request an introduction to ``spoke`` as the identity ``secret``, and return the hub's answer."""
    async with a_peer(hub.ticket, secret=secret) as asks:
        asks.send("call.requested", {"requestId": "1", "operationId": "hub.introduce", "input": {"spoke": spoke}})
        answer: dict[str, Any] = (await asks.receive("call.responded"))["output"]
        return answer


@asynccontextmanager
async def dialled(spoke: Spoke, secret: bytes) -> AsyncIterator[Peer]:
    """Connect a raw peer directly to a spoke."""
    peer = Peer(secret=secret)
    try:
        assert spoke.endpoint is not None
        peer.endpoint.dial(1, spoke.node_id, spoke.endpoint.addrs())
        await wait_for_dial(peer)
        yield peer
    finally:
        peer.close()


def hello(peer: Peer, grant: Any) -> None:
    peer.send("hub.register", {"operations": [], "connection": "raw", "grant": grant})


async def test_a_peer_that_was_not_introduced_is_refused() -> None:
    async with a_hub() as hub, serving(hub.ticket, "sells", shop__get=Shop().get) as sells:
        async with dialled(sells, identity()[0]) as stranger:
            if stranger.failure is None:
                stranger.send("hub.register", {"operations": []})
                assert (await stranger.wait_closed())[0] == CloseCode.NOT_ADMITTED
            else:
                assert stranger.failure[1] == CloseCode.NOT_ADMITTED
        assert pending_connections(sells) == {}


@pytest.mark.parametrize(
    "wrong", ["other_caller", "forged", "foreign", "other_callee", "expired", "malformed", "too_long"]
)
async def test_an_invalid_grant_closes_the_connection(wrong: str) -> None:
    (ann, _), (eve, _) = identity(), identity()
    shop = Shop()
    async with (
        a_hub() as hub,
        a_hub() as elsewhere,
        serving(hub.ticket, "sells", shop__get=shop.get) as sells,
        serving(hub.ticket, "another", shop__get=shop.get),
        serving(elsewhere.ticket, "sells", shop__get=shop.get),
    ):
        own = (await grant_of(hub, eve, "sells"))["grant"]  # so that the callee accepts her connection
        match wrong:
            case "other_caller":
                grant = (await grant_of(hub, ann, "sells"))["grant"]
            case "forged":
                grant = {**own, "claims": own["claims"].replace("shop.get", "shop.set")}
            case "foreign":
                grant = (await grant_of(elsewhere, eve, "sells"))["grant"]
            case "other_callee":
                grant = (await grant_of(hub, eve, "another"))["grant"]
            case "expired":
                grant = own
                advance_hub_time(sells, 121_000)
            case "too_long":
                altered = own["claims"].replace('"issued":', '"issued":1,"was":')
                signature = sign_as(hub, b"iroh-broker grant v1\0" + altered.encode()).hex()
                grant = {**own, "claims": altered, "signature": signature}
            case _:
                grant = 7
        async with dialled(sells, eve) as peer:
            hello(peer, grant)
            peer.send("call.requested", {"requestId": "1", "operationId": "shop.get", "input": {"sku": "a"}})
            code, reason = await peer.wait_closed()
        assert (code, "not admitted" in reason) == (CloseCode.NOT_ADMITTED, True)
        assert sells.direct_counts()[f"refused_{wrong}"] == 1
        assert not shop.ran


async def test_calls_beyond_the_grant_are_denied_and_a_false_identity_is_overwritten() -> None:
    ann, ann_id = identity()
    shop = Shop()
    async with (
        Hub(
            config_with({"user": {"call": ["shop.get", "hub.*"]}, "all": {"offer": [">"]}}, {ann_id: ["user"]}, ["all"])
        ) as hub,
        serving(hub.ticket, "sells", **shop.operations()) as sells,
    ):
        answer = await grant_of(hub, ann, "sells")
        async with dialled(sells, ann) as peer:
            peer.send("call.requested", {"requestId": "0", "operationId": "shop.get", "input": {"sku": "early"}})
            assert (await peer.wait_closed())[0] == CloseCode.BAD_MESSAGE
        async with dialled(sells, ann) as peer:
            hello(peer, answer["grant"])
            assert (await peer.receive("hub.register", granted=True))["operations"][0]["id"] == "shop.get"
            for number, operation in enumerate(("shop.held", "shop.count", "hub.spokes", 7)):
                peer.send("call.requested", {"requestId": str(number), "operationId": operation, "input": None})
                assert (await peer.receive("call.error", requestId=str(number)))["code"] == "ACCESS_DENIED"
            false = {"id": "f" * 64, "scopes": ["admin"]}
            asked = {"requestId": "9", "operationId": "shop.get", "input": {"sku": "a"}, "identity": false}
            peer.send("call.requested", asked)
            peer.send("call.requested", asked)
            assert (await peer.receive("call.responded", requestId="9"))["output"] == "A"
        assert shop.ran == {"a": 1}, "one requestId is one call"
        assert shop.calls[0].identity == {"id": ann_id, "scopes": ["user"], "resources": {}}
        assert sells.direct_counts()["denied"] == 4


async def test_a_caller_without_any_permitted_operation_is_not_introduced() -> None:
    secret, node_id = identity()
    scopes = {"user": {"call": ["hub.*", "other.*"]}, "all": {"offer": [">"]}}
    async with (
        Hub(config_with(scopes, {node_id: ["user"]}, ["all"])) as hub,
        serving(hub.ticket, "sells", shop__get=Shop().get) as sells,
        serving(hub.ticket, "asks", secret=secret) as asks,
    ):
        with pytest.raises(AccessDenied, match="nothing that this NodeId may call"):
            await asks.direct("sells")
        assert (MetricValues(hub)("grants_refused_total", reason="access"), introduced_peers(sells)) == (1, {})


async def test_an_answer_counts_only_on_the_connection_that_was_asked() -> None:
    shop, secret = Shop(), identity()[0]
    async with (
        a_hub() as hub,
        serving(hub.ticket, "sells", **shop.operations()),
        serving(hub.ticket, "asks") as asks,
        a_peer(hub.ticket, secret=secret) as bad,
    ):
        await asks.direct("sells")
        call = asyncio.create_task(asks.call("shop.held", {"sku": "a"}))
        await shop.entered.wait()
        (request_id,) = link(asks).in_flight
        bad.send("call.requested", {"requestId": "1", "operationId": "hub.introduce", "input": {"spoke": "asks"}})
        await bad.receive("call.error")  # "asks" offers nothing; the other way round it may be introduced
        forged = {"requestId": request_id, "output": "forged"}
        respond_on_another_connection(asks, forged)
        bad.send("call.responded", forged)
        shop.gate.set()
        assert await call == "A"


@pytest.mark.slow
async def test_a_stream_cannot_be_resumed_by_another_caller_or_as_another_operation() -> None:
    shop, ann = Shop(), identity()[0]
    async with (
        a_hub() as hub,
        serving(hub.ticket, "sells", **shop.operations()) as sells,
        serving(hub.ticket, "asks", secret=ann) as asks,
        a_peer(hub.ticket, name="eve") as eve,
        a_peer(hub.ticket, name="ann", secret=ann) as herself,
    ):
        await asks.direct("sells")
        got: list[int] = []

        async def reads() -> None:
            async for item in asks.stream("shop.count", {"n": 2_000}):
                got.append(item)
                if item == 300:
                    await go.wait()

        go = asyncio.Event()
        stream = asyncio.create_task(reads())
        await until(lambda: len(got) == 301)
        there, (request_id,) = link(sells), link(asks).in_flight
        assert there.results is not None
        again = {"id": sells.node_id, "connection": there.results.connection_id, "requestId": request_id, "heard": 0}
        asked = {"operationId": "shop.count", "input": {"n": 1}, "stream": True, "credit": 1_000, "again": again}
        eve.send("call.requested", {"requestId": "1", **asked})
        error = await eve.receive("call.error", requestId="1")
        assert (error["code"], error["details"]) == ("EXECUTION_ERROR", {"retryable": True})
        assert not there.ended, "another spoke's request does not end the connection"
        herself.send("call.requested", {"requestId": "1", **asked, "operationId": "shop.get"})
        herself.send("call.requested", {"requestId": "2", **asked, "again": {**again, "heard": 10**9}})
        for request_id in ("1", "2"):
            assert (await herself.receive("call.error", requestId=request_id))["code"] == "EXECUTION_ERROR"
        assert there.ended
        go.set()
        await stream
        assert got == list(range(2_000))
        assert (shop.ran["count"], shop.closed) == (2_000, 1)
        assert not [one for one in (*eve.received, *herself.received) if one["type"] == "call.responded"]


@pytest.mark.parametrize("who", ["asks", "sells"])
@pytest.mark.parametrize("how", ["hub.ban", "hub.kick"])
async def test_a_ban_and_a_kick_end_direct_connections(tmp_path: Path, who: str, how: str) -> None:
    async with closed_hub(tmp_path, open=True) as hub, admin_of(hub) as admin:
        shop = Shop()
        async with (
            serving(hub.ticket, "sells", options=QUIET, **shop.operations()) as sells,
            serving(hub.ticket, "asks", options=QUIET) as asks,
        ):
            await asks.direct("sells")
            call = asyncio.create_task(asks.call("shop.held", {"sku": "a"}))
            await shop.entered.wait()
            one, other = link(asks), link(sells)
            await admin.call(how, {"node_id": {"asks": asks, "sells": sells}[who].node_id})
            await until(lambda: one.ended and other.ended)
            shop.gate.set()
            outcomes: list[Any] = list(await asyncio.gather(call, return_exceptions=True))
            # Who was kicked may be back with the hub before that ends: then the call goes on there, and both may
            # be introduced anew.
            assert isinstance(outcomes[0], ExecutionFailed) or (how, outcomes[0]) == ("hub.kick", "A")
            assert shop.ran["a"] == 1
            if how == "hub.ban":
                await until(lambda: not introduced_peers(asks) and not introduced_peers(sells))
        assert MetricValues(hub)("grants_withdrawn_total") == 1


async def test_a_revoked_grant_is_refused_even_by_a_listening_spoke() -> None:
    secret, node_id = identity()
    listens = SpokeOptions(accept=True, backoff_first=0.01, backoff_most=0.05)
    async with a_hub() as hub, serving(hub.ticket, "sells", options=listens, shop__get=Shop().get) as sells:
        grant = (await grant_of(hub, secret, "sells"))["grant"]
        introduced_peers(sells).clear()  # as after a restart
        async with dialled(sells, secret) as peer:
            hello(peer, grant)
            await peer.receive("hub.register", granted=True)
            hub.router.admission.ban(node_id)
            hub.router.flush_all()
            assert await peer.wait_closed() == (
                CloseCode.BANNED,
                "the hub revoked the direct connection: it is not admitted any more",
            )
        async with dialled(sells, secret) as peer:
            hello(peer, grant)
            assert (await peer.wait_closed())[0] == CloseCode.NOT_ADMITTED


async def test_a_ban_made_while_the_hub_was_down_applies_when_it_is_back(tmp_path: Path) -> None:
    shop = Shop()
    async with closed_hub(tmp_path, open=True) as hub:
        ticket = hub.ticket
        sells, asks = Spoke("sells", options=QUIET), Spoke("asks", options=QUIET)
        sells.operation("shop.get")(shop.get)
        for spoke in (sells, asks):
            spoke.start(ticket)
            await spoke.wait_connected(TIMEOUT)
        await asks.direct("sells")
    try:
        await until(lambda: not sells.connected)
        assert await asks.call("shop.get", {"sku": "a"}) == "A"
        async with closed_hub(tmp_path, open=True, admission={"deny": [asks.node_id]}):
            await sells.wait_connected(TIMEOUT)
            await until(lambda: not links(sells) and not links(asks))
            with pytest.raises(ExecutionFailed):
                await asks.call("shop.get", {"sku": "b"})
    finally:
        await asks.close()
        await sells.close()


async def test_reported_peers_do_not_use_up_grants_and_their_bans_are_announced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.hub.spokes.introductions.MAX_GRANTS", 2)
    monkeypatch.setattr("broker.hub.spokes.introductions.MAX_REPORTED_PEERS", 4)
    names = [identity()[1] for _ in range(5)]
    async with a_hub() as hub, serving(hub.ticket, "sells", shop__get=Shop().get), a_peer(hub.ticket) as names_many:
        names_many.send("hub.introduced", {"with": names})
        names_many.send("call.requested", {"requestId": "1", "operationId": "hub.spokes", "input": None})
        await names_many.receive("call.responded")
        assert (await grant_of(hub, identity()[0], "sells"))["name"] == "sells"
        hub.router.admission.ban(names[0])
        hub.router.kick(names[1], "kicked")
        hub.router.kick(names[4], "one too many to be remembered")
        hub.router.admission.ban(names[2])
        hub.router.flush_all()
        await names_many.receive("hub.introduce", id=names[2])
        told = [one["detail"]["id"] for one in names_many.received if one["type"] == "hub.introduce"]
        assert told == names[:2], "each once, and those alone"


async def test_a_ban_revokes_valid_grants_when_others_have_expired() -> None:
    secret, node_id = identity()
    async with (
        a_hub() as hub,
        serving(hub.ticket, "sells", shop__get=Shop().get),
        serving(hub.ticket, "another", shop__get=Shop().get) as another,
    ):
        await grant_of(hub, secret, "sells")
        await grant_of(hub, secret, "another")
        pairs = issued_grants(hub)
        pairs[node_id, another.node_id] = replace(pairs[node_id, another.node_id], expires_at=0.0)
        assert hub.router.admission.ban(node_id)
        assert pairs == {}


@pytest.mark.slow
async def test_a_change_of_scopes_revokes_grants(tmp_path: Path) -> None:
    secret, node_id = identity()
    scopes = {"more": {"call": ["shop.*", "hub.*"], "offer": [">"]}, "less": {"call": ["shop.get", "hub.*"]}}
    config = {"open": True, "access": {"scopes": scopes, "default": ["more"]}}
    async with (
        closed_hub(tmp_path, **config) as hub,
        serving(hub.ticket, "sells", options=QUIET, **Shop().operations()) as sells,
        serving(hub.ticket, "asks", options=QUIET, secret=secret) as asks,
    ):
        assert "shop.held" in (await asks.direct("sells")).operations
        invite, _ = hub.router.admission.create_invite(("less",), 60.0)
        assert hub.router.admission.redeem(node_id, invite)
        hub.router.flush_all()
        await until(lambda: not links(sells) and not links(asks))
        assert (await asks.direct("sells")).operations == ("shop.get",)


@pytest.mark.slow
async def test_grants_are_renewed_while_there_is_a_hub_and_end_without_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.hub.spokes.introductions.GRANT_SECONDS", 4.0)
    monkeypatch.setattr("broker.spoke.direct.peers.EXPIRY_MARGIN_MS", 100)
    async with (
        a_hub() as hub,
        serving(hub.ticket, "sells", options=QUIET, shop__get=Shop().get) as sells,
        serving(hub.ticket, "asks", options=QUIET) as asks,
    ):
        await asks.direct("sells")
        first, theirs = link(asks), link(sells).peer_claims
        assert theirs is not None
        await until(lambda: MetricValues(hub)("grants_issued_total") == 3)
        await until(lambda: (now := link(sells).peer_claims) is not None and now.until > theirs.until)
        assert link(asks) is first, "the same connection"
        hub.router.endpoint.close()
        await until(lambda: not asks.connected)
        assert await asks.call("shop.get", {"sku": "a"}) == "A"
        await until(lambda: first.ended and not links(sells))
        with pytest.raises(ExecutionFailed):
            await asks.call("shop.get", {"sku": "b"})


async def test_an_introduction_fails_if_the_callee_is_silent_or_disconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.hub.spokes.introductions.ANSWER_TIMEOUT", 0.05)
    async with a_hub() as hub, serving(hub.ticket, "asks", options=FAST) as asks:
        async with a_peer(hub.ticket, hello=False) as mute:
            rows = [{"id": "mute.get", "kind": "query"}]
            mute.send("hub.register", {"name": "mute", "operations": rows, "capabilities": ["direct/1"]})
            await mute.receive("hub.register")
            with pytest.raises(ExecutionFailed, match="did not reply") as error:
                await asks.direct("mute")
            assert error.value.retryable
            told = await mute.receive("hub.introduce")
            mute.send("hub.introduced", {"ref": told["ref"]})  # too late
            monkeypatch.setattr("broker.hub.spokes.introductions.ANSWER_TIMEOUT", TIMEOUT)
            asked = asyncio.create_task(asks.direct("mute"))
            told = await mute.receive("hub.introduce")
            async with a_peer(hub.ticket) as other:
                other.send("hub.introduced", {"ref": told["ref"], "addrs": ["127.0.0.1:1"]})
                other.send("hub.introduced", {"ref": 7})
                other.send("hub.introduced", {"with": ["x", 7, "f" * 64]})
                await asks.call("hub.spokes")
            assert not asked.done(), "another spoke's answer is ignored"
        with pytest.raises(ExecutionFailed, match="disconnected"):
            await asked
        assert MetricValues(hub)("grants_refused_total") == 2


async def test_a_hub_signs_grants_with_its_own_key() -> None:
    async with a_hub() as hub, serving(hub.ticket, "sells", shop__get=Shop().get):
        grant = (await grant_of(hub, identity()[0], "sells"))["grant"]
        signed = b"iroh-broker grant v1\0" + grant["claims"].encode()
        assert grant["hub"] == hub.node_id
        assert ext.verify(hub.node_id, signed, bytes.fromhex(grant["signature"]))
