"""Regression tests for hub bugs that fuzzing found. Bugs in a single function are tested in tests/protocol."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest

from broker.protocol.codec import decode
from broker.protocol.topics.positions import MAX_SEQ
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from tests.fuzz.hub import LOW_LIMITS, SMALL_TOPICS, HubDriver
from tests.fuzz.peers import EPOCHS, GOSSIP_ADDRESSES, NODES, event
from tests.fuzz.script import Script

ANN, BOB = 1, 2


@pytest.fixture
async def driver() -> AsyncIterator[HubDriver]:
    """Yield a hub with low limits, to which Ann and Bob are connected."""
    driver = HubDriver(Script(b""))
    driver.connect(ANN, NODES[1])
    driver.connect(BOB, NODES[2])
    yield driver
    driver.router.stop()


def send(driver: HubDriver, conn: int, type: str, detail: Any) -> None:
    driver.send(conn, orjson.dumps({"type": type, "detail": detail}))


def sent_types(driver: HubDriver, conn: int) -> list[str]:
    driver.router.batch_done(1)
    sent, driver.endpoint.sent = driver.endpoint.sent, []
    return [decode(frame).type for to, frame in sent if to == conn]


async def test_a_stream_whose_one_answer_is_too_large_ends_once(driver: HubDriver) -> None:
    """The caller used to get call.error for the response and then also call.completed."""
    send(driver, BOB, "hub.register", {"operations": [{"id": "get", "kind": "query"}]})
    send(driver, ANN, "call.requested", {"requestId": "x" * 128, "operationId": "get", "stream": True})
    driver.router.batch_done(1)
    [leg] = [decode(sent.frame).detail["requestId"] for sent in driver.endpoint.sent if b"call.requested" in sent.frame]
    sent_types(driver, ANN)
    too_large_with_the_longer_id = "x" * (LOW_LIMITS.max_frame_bytes - 98)
    send(driver, BOB, "call.responded", {"requestId": leg, "output": too_large_with_the_longer_id})
    assert sent_types(driver, ANN) == ["call.error"]
    send(driver, ANN, "call.requested", {"requestId": "2", "operationId": "get", "all": True})
    driver.router.batch_done(1)
    [leg] = [decode(sent.frame).detail["requestId"] for sent in driver.endpoint.sent if b"call.requested" in sent.frame]
    sent_types(driver, ANN)
    send(driver, BOB, "call.responded", {"requestId": leg, "output": too_large_with_the_longer_id})
    assert sent_types(driver, ANN) == ["call.responded", "call.completed"], (
        "in a roll call it is one of several responses"
    )


async def test_topics_evicted_in_their_first_batch_leave_no_bytes_behind(driver: HubDriver) -> None:
    """Their bytes were subtracted from the hub's total and then added again, until the total exceeded its limit."""
    for _ in range(10):
        for topic in "abcdefg":
            send(driver, ANN, topic, "x" * 100)
        driver.router.batch_done(1)
    states = driver.router.topics.by_name
    assert len(states) == SMALL_TOPICS.max_topics
    assert driver.router.topics.ring_bytes == sum(state.ring.bytes for state in states.values()) > 0


async def test_a_topic_with_the_highest_sequence_number_can_get_a_swarm(driver: HubDriver) -> None:
    """The hub used to disconnect the spoke that asked for the swarm."""
    driver.send(ANN, event("a.y", 1, NODES[1], EPOCHS[0], MAX_SEQ))
    registration = {"operations": [], "capabilities": GOSSIP_CAPABILITIES, "gossip": GOSSIP_ADDRESSES[0]}
    send(driver, BOB, "hub.register", registration)
    send(driver, BOB, "topic.swarm", {"topic": "a.y", "generation": 0, "joined": False, "want": True})
    driver.router.batch_done(1)
    driver.clock.advance(1.0)
    assert not driver.endpoint.ended
    assert "topic.swarm" in sent_types(driver, BOB)
