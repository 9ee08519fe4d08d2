"""The hub replies separately to a subscription's patterns if it shares one with a subscription of another policy."""

from broker import Event
from tests.rig import TIMEOUT, a_hub, details, spokes, take


async def test_no_event_of_a_pattern_is_accepted_before_the_reply_for_that_pattern():
    async with a_hub() as hub, spokes(hub.ticket, "one") as (one,), one.subscribe("b"):
        epoch, seq = await one.publish("b", "before")
        await one.flush(TIMEOUT)
        events = one.subscribe("a", "b", policy="drop_oldest")
        answered, open_requests = events.answered, []
        before = Event("b", "before", {"author": one.node_id, "epoch": epoch, "seq": seq})

        def then_an_event_for_the_other(*args, **more):
            open_requests.append(len(events.handshake.open_requests))
            answered(*args, **more)
            events.receive("b", one.node_id, epoch, seq, [before], 0.0)

        events.answered = then_an_event_for_the_other
        async with events:
            assert open_requests == [1, 0]
            assert await events.settle(TIMEOUT) == "complete"
            await one.publish("b", "after")
            assert details(await take(events, 1)) == ["after"]
