"""The verdict ``unknown`` is logged once, and always has a ``why``."""

import pytest

from broker.errors import AccessDenied
from broker.events import Event
from tests.hub.access.rig import SECRET, access, reload, spoke
from tests.rig import TIMEOUT, a_hub, take
from tests.spoke.topics.rig import INCARNATION, FakeHub, T, limit_sequences, row


def logged(caplog):
    return [text.partition("(verdict unknown): ")[2] for text in caplog.messages if "verdict unknown" in text]


@pytest.mark.parametrize("carrier", ["auto", "log"])
async def test_positions_from_another_store(caplog, carrier):
    since = None
    for verdict in ("complete", "unknown"):
        async with a_hub() as hub, spoke(hub) as one, one.subscribe("t", carrier=carrier, since=since) as events:
            assert [await events.settle(TIMEOUT) for _ in range(2)] == [verdict] * 2
            since = events.positions()
    assert logged(caplog) == [events.why]


async def test_too_many_publishers(caplog):
    limit_sequences(events := (hub := FakeHub()).subscribe(), 1)
    hub.send_begin(*(row(1, 0, author=author) for author in "abcd"))
    assert (events.verdict, logged(caplog)) == ("unknown", [events.why])
    assert "more publishers" in events.why


async def test_an_ended_subscription_keeps_its_reason_without_a_hub():
    limit_sequences(events := (hub := FakeHub()).subscribe(), 1)
    hub.send_begin(row(1, 3, author="a"), row(1, 0, author="b"))
    hub.manager.end(events)
    events.finish(None)
    hub.manager.on_hub_disconnected()
    assert events.verdict == "unknown"
    assert "more publishers" in events.why


async def test_an_unconfirmed_start_also_after_its_sequence_was_parked(caplog):
    limit_sequences(events := (hub := FakeHub()).subscribe(), 1)
    hub.connect()
    for _ in range(2):
        hub.send_begin(row(4, 3), asked=True)
    hub.reply(row(1, 0, author="b"))
    hub.send_begin(mark=[INCARNATION, 2])
    assert (events.verdict, logged(caplog)) == ("unknown", [events.why])
    assert "sequence starts" in events.why


async def test_events_without_numbers(caplog):
    events = (hub := FakeHub()).subscribe()
    hub.send([Event(T, 1, None)] * 2)
    assert (events.verdict, logged(caplog)) == ("unknown", [events.why])


async def test_datagrams_have_a_reason_and_no_warning(caplog):
    async with a_hub() as hub, spoke(hub) as one, one.subscribe("t", carrier="datagram") as events:
        assert (await events.settle(), logged(caplog)) == ("unknown", [])
        assert "datagrams" in events.why


@pytest.mark.parametrize("carrier", ["auto", "log"])
async def test_so_has_a_refusal(caplog, carrier):
    async with (
        a_hub(access=access()) as hub,
        spoke(hub, SECRET) as one,
        one.subscribe("t", carrier=carrier) as events,
    ):
        await events.settle(TIMEOUT)
        reload(hub, access=access(subscribe=[]))
        with pytest.raises(AccessDenied):
            await take(events, 1)
        assert (events.verdict, logged(caplog)) == ("unknown", [])
        assert "refused" in events.why
