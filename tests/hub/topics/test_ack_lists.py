"""A publisher that supports it gets the acknowledgements of a commit as one list."""

import pytest

from tests.hub.gossip.rig import event
from tests.rig import a_hub, a_peer, until

TOPICS = [f"sensor.{number}" for number in range(300)]


@pytest.mark.parametrize(
    ("capabilities", "max_frame_bytes", "most"),
    [([], 1 << 20, 300), (["topic.acks"], 1 << 20, 30), (["topic.acks"], 4096, 60)],
)
async def test_each_topic_is_acknowledged_once(tmp_path, capabilities, max_frame_bytes, most):
    async with a_hub(data=tmp_path, limits={"max_frame_bytes": max_frame_bytes}) as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.register", {"name": "raw", "operations": [], "protocol": 1, "capabilities": capabilities})
        peer.send_frames(*(event(peer.endpoint.node_id, 1, topic=topic) for topic in TOPICS))

        def messages(type):
            return [message["detail"] for message in peer.received if message["type"] == type]

        def acks():
            return messages("topic.ack") + [ack for detail in messages("topic.acks") for ack in detail["acks"]]

        await until(lambda: len(acks()) >= len(TOPICS))
        assert sorted((ack["topic"], ack["seq"], ack["durable"]) for ack in acks()) == sorted(
            (topic, 1, True) for topic in TOPICS
        )
        assert len(messages("topic.ack") + messages("topic.acks")) <= most
        assert bool(messages("topic.acks")) == bool(capabilities)
