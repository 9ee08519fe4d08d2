"""Only hubs may tell a hub which swarms they decline."""

from tests.rig import a_hub, a_peer


async def test_a_hub_takes_no_report_from_a_spoke():
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.unshared", {"topics": ["b"]})
        await peer.receive("hub.error", code="ACCESS_DENIED")
