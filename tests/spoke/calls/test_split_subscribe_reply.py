"""A subscription whose patterns the hub answers apart, since it shares one with a subscription of another policy."""

from broker import Event
from tests.rig import PATIENCE, a_hub, details, spokes, take


async def test_it_takes_nothing_of_a_pattern_before_the_answer_for_that():
    async with a_hub() as hub, spokes(hub.ticket, "one") as (one,), one.subscribe("b"):
        epoch, seq = await one.publish("b", "before")
        await one.flush(PATIENCE)
        async with one.subscribe("a", "b", policy="drop_oldest") as events:
            answered, before = (
                events.answered,
                Event("b", "before", {"author": one.node_id, "epoch": epoch, "seq": seq}),
            )
            assert len(events.questions) == 2

            def then_an_event_for_the_other(*args, **more):
                answered(*args, **more)
                events.receive("b", one.node_id, epoch, seq, [before], 0.0)

            events.answered = then_an_event_for_the_other
            assert await events.settle(PATIENCE) == "complete"
            await one.publish("b", "after")
            assert details(await take(events, 1)) == ["after"]
