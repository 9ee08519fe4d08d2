"""Spokes refuse a hub from before `OLDEST_HUB`, and hubs refuse one that has other messages between hubs."""

from contextlib import closing

import pytest

from broker import connect
from broker.errors import Refused
from broker.hub.cluster.links import OTHER_RELEASE
from broker.hub.spokes import registrations
from broker.protocol.registration import parse
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from tests.hub.cluster.rig import invite_ticket, only
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, Peer, a_hub, a_peer, conn_of, until

OLD_HUB = {"capabilities": ["call.all", "realm/1"], "release": "0.7.0"}


def reason(release):
    return f"its release is {release}; upgrade that hub to 0.7 or later"


def outdated(release, capabilities=("call.all",)):
    return parse({"operations": [], "capabilities": list(capabilities), "release": release}, from_hub=True).outdated_hub


@pytest.mark.parametrize("release", ["0.7", "0.7.0", "0.8.0rc1", "0.8.0.dev3+g12ab", "0.10.0", "1.0", "1.0.0", "10.2"])
def test_releases_are_compared_as_numbers(release):
    assert outdated(release) is None


@pytest.mark.parametrize(
    "release",
    ["0.6.0", "0.6.99", "0.6rc9", "0.06", "", "7", "latest", "build 12.1", "²." * 3, "9" * 5_000, 0.8, ["1.0"], None],
    ids=lambda one: ascii(one)[:12],
)
def test_an_earlier_or_unreadable_release_is_refused_only_in_a_hub_of_this_package(release):
    assert outdated(release).endswith("upgrade that hub to 0.7 or later")
    assert outdated(release, capabilities=["realm/1", "topic.ack"]) is None


@pytest.mark.parametrize(("announced", "release"), [("0.6.0", "0.6.0"), (None, "0.5.0 or earlier")])
async def test_a_spoke_refuses_an_old_hub(monkeypatch, announced, release):
    monkeypatch.setattr(registrations, "VERSION", announced)
    async with a_hub() as hub:
        with pytest.raises(Refused) as refusal:
            await connect(hub.ticket, timeout=TIMEOUT)
        assert f"the hub is too old for this spoke: {reason(release)}" in str(refusal.value)
        await until(lambda: not hub.router.sessions)


async def test_a_hub_refuses_an_old_hub_that_dials_it(caplog):
    async with a_hub(**on_redis()) as hub, a_peer(only(hub), hello=False) as old:
        old.send("hub.register", OLD_HUB | {"invite": invite_ticket(hub, "realm").secret})
        assert await old.wait_closed() == (CloseCode.NOT_ADMITTED, OTHER_RELEASE)
        assert not old.received
        assert OTHER_RELEASE in caplog.text


async def test_a_hub_refuses_an_old_hub_that_it_dials(caplog):
    async with a_hub(**on_redis()) as hub:
        with closing(Peer(accept=True)) as old:
            old.endpoint.admit(open=True, allow=[], deny=[])
            hub.router.links.update_members([Ticket(old.endpoint.node_id, tuple(old.endpoint.addrs()))], ())
            await old.receive("hub.register")
            old.send("hub.register", OLD_HUB)
            code, text = await old.wait_closed()
        assert (code, text) == (CloseCode.NOT_ADMITTED, OTHER_RELEASE)
        assert OTHER_RELEASE in caplog.text
        assert not hub.router.sessions.hubs()


async def test_an_old_spoke_is_served():
    async with a_hub() as hub, a_peer(hub.ticket, hello=False) as spoke:
        spoke.send("hub.register", {"operations": [], "capabilities": ["topic.ack"], "release": "0.6.0"})
        await spoke.receive("hub.register")


@pytest.mark.parametrize("code", ["no_gossip", "inherited"])
async def test_a_gap_whose_code_the_spoke_does_not_know_gives_the_verdict_unknown(code):
    """A hub of 0.7.0 can send these."""
    async with a_hub() as hub, connect(hub.ticket, name="reader") as spoke, spoke.subscribe("a") as events:
        assert await events.settle(TIMEOUT) == "complete"
        hub.router.sessions.send(conn_of(hub, "reader"), "topic.begin", {"gap": code, "topics": ["a"]})
        hub.router.flush_all()
        await spoke.call("hub.topics")  # the answer follows the gap
        assert await events.settle(TIMEOUT) == "unknown"
