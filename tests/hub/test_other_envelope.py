"""A message with "payload" in place of "detail" is reported to its sender."""

from tests.rig import a_hub, a_peer, spokes


async def test_an_event_is_delivered_empty_and_its_publisher_is_told():
    async with a_hub() as hub, a_peer(hub.ticket) as peer, spokes(hub.ticket, "a") as (a,), a.subscribe("*") as events:
        await events.settle()
        peer.send_frames(b'{"type":"fine","detail":null,"payload":1}', b'{"type":"t","id":"1","payload":7}')
        error = await peer.receive("hub.error")
        assert (error["about"], 'has "payload"' in error["message"]) == ("t", True)
        assert [(await anext(events)).detail for _ in range(2)] == [None, None]


async def test_a_subscription_closes_the_connection_with_that_reason():
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send_frames(b'{"type":"__subscribe","id":"","payload":{"topic":"t"}}')
        assert 'has "payload"' in (await peer.wait_closed())[1]
