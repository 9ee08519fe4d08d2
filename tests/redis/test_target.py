"""The event target while Redis is killed, emptied, full and slow. The contract: tests/targets/test_redis.py."""

import asyncio

import pytest
from redis.asyncio import Redis

from broker.errors import ConnectionLost, FrameError
from broker.protocol.codec import encode
from broker.redis import Missed, RedisFails, Server, channels
from broker.redis.stream import KEY
from broker.targets import CLOSE, DRAIN, ERROR, Event, create_redis_event_target
from tests.redis.servers import PASSWORD, LossyProxy, RedisServer
from tests.targets.rig import EventRecorder, dispatch

pytestmark = pytest.mark.system
either_way = pytest.mark.parametrize("history", [0, 1000], ids=["pubsub", "stream"])


async def ears(target):
    """Return listeners for events and for errors, once the event 0 has made the round trip."""
    ear, errors = EventRecorder(target, "t"), EventRecorder(target, ERROR)
    target.dispatch_event(Event("t", 0))
    await ear.wait_for()
    return ear, errors


def add(server, numbers, *, first=None, keep=None):
    """Append events to the stream in one transaction, as another program would."""
    with server.client.pipeline() as pipe:
        if first:
            pipe.execute_command(*first)
        for number in numbers:
            pipe.xadd(KEY, {"event": encode("t", number)}, maxlen=keep, approximate=False)
        pipe.execute()


@either_way
async def test_events_dispatched_while_redis_is_down_are_sent_afterwards(server, history):
    async with create_redis_event_target(server.url, history=history) as target:
        ear, errors = await ears(target)
        server.kill()
        await errors.wait_for()
        assert target.dispatch_event(Event("t", 1))
        server.start()
        await ear.wait_for(2)
    assert ear.details == [0, 1]
    assert type(errors.details[0]) is RedisFails
    assert any("was disconnected for" in str(error) for error in errors.details) == (not history)
    assert PASSWORD not in str(errors.details)


async def test_a_late_target_begins_now_or_with_the_history(server):
    async with create_redis_event_target(server.url, history=3) as first:
        for number in range(1, 6):
            first.dispatch_event(Event("t", number))
    async with create_redis_event_target(server.url, history=9, since="start") as whole:
        ear, errors = EventRecorder(whole, "t"), EventRecorder(whole, ERROR)
    async with create_redis_event_target(server.url, history=9) as late:
        own, _ = await ears(late)
    assert (ear.details, errors.details, own.details) == ([3, 4, 5], [], [0])


@pytest.mark.parametrize(("added", "kept"), [(10, 10), (10, 3), (10, 0), (2000, 1500), (2000, 2000)])
async def test_what_was_trimmed_unread_is_counted(server, added, kept):
    async with create_redis_event_target(server.url, history=5000) as target:
        ear, errors = await ears(target)
        add(server, range(1, added + 1), keep=kept)
    assert ear.details == [0, *range(added - kept + 1, added + 1)]
    assert [error.count for error in errors.details] == [added - kept] * (added > kept)


@pytest.mark.parametrize("command", [("FLUSHALL",), ("DEL", KEY)])
async def test_a_recreated_stream_of_the_same_length_is_reported(server, command):
    async with create_redis_event_target(server.url, history=100) as target:
        ear, errors = await ears(target)
        add(server, [1, 2], first=command, keep=1)
    assert ear.details == [0, 2]
    assert [(error.count, "emptied" in str(error)) for error in errors.details] == [(None, True)]


async def test_a_rollback_to_an_older_snapshot_is_reported(tmp_path):
    with RedisServer(tmp_path / "redis") as server:
        async with create_redis_event_target(server.url, history=100) as target:
            ear, errors = await ears(target)
            server.client.save()
            add(server, [1])
            await ear.wait_for(2)
            server.kill()
            server.start()
            add(server, [2, 3])
            await ear.wait_for(4)
    assert ear.details == [0, 1, 2, 3]
    assert [type(error) for error in errors.details] == [RedisFails, Missed]


async def test_while_redis_is_full_the_queue_fills_and_nothing_is_lost(server):
    async with create_redis_event_target(server.url, history=100) as target:
        (ear, errors), drained, sent = await ears(target), EventRecorder(target, DRAIN), 0
        with server.full():
            while target.dispatch_event(Event("t", [sent, "x" * 100_000])):
                sent += 1
            await errors.wait_for()
            assert (len(ear.events), drained.events) == (1, [])
        await drained.wait_for()
    assert [number for number, _ in ear.details[1:]] == list(range(10))
    assert ["maxmemory" in str(error) for error in errors.details] == [True]


@either_way
async def test_a_slow_server_times_out_without_duplicates(server, monkeypatch, history):
    async with create_redis_event_target(server.url, history=history) as target:
        ear, errors = await ears(target)
        with server.frozen(), monkeypatch.context() as patch:
            patch.setattr("broker.redis.server.REPLY_TIMEOUT", 0.2)
            target.dispatch_event(Event("t", 1))
            await errors.wait_for()
        await dispatch(target, Event("t", 2))
        await EventRecorder(target, "t").wait_for()
    assert "no answer within" in str(errors.details[0])
    assert ear.details == [0, 1, 2] or (ear.details == [0, 2] and "1 events were being sent" in str(errors.details))


async def test_a_silent_subscription_is_found_out(server, monkeypatch):
    monkeypatch.setattr(channels, "PING_INTERVAL", 0.5)
    async with create_redis_event_target(server.url) as target:
        _, errors = await ears(target)
        with server.frozen():
            await errors.wait_for()
        assert [type(one.detail) for one in await errors.wait_for(2)] == [RedisFails, Missed]


async def test_a_batch_whose_answer_was_lost_is_in_the_stream_once(server):
    async with (line := LossyProxy()).to(server) as url, create_redis_event_target(url, history=100) as target:
        ear, errors = await ears(target)
        line.cut_at = b"once"
        target.dispatch_event(Event("t", "once"))
        await errors.wait_for()
    assert (ear.details, server.client.xlen(KEY), target.closed.error) == ([0, "once"], 2, None)


@either_way
async def test_closing_while_redis_is_down_reports_the_unsent_events(server, history):
    server.kill()
    async with create_redis_event_target(server.url, history=history) as target:
        target.dispatch_event(Event("t"))
    assert "1 that were dispatched here" in str(target.closed.error)


@either_way
async def test_a_wrong_password_closes_the_target(server, history, caplog):
    target = create_redis_event_target(server.url.replace(PASSWORD, "mistaken"), history=history)
    [close] = await EventRecorder(target, CLOSE).wait_for()
    assert isinstance(close.detail.error, ConnectionLost)
    assert ("password" in caplog.text, "mistaken" in caplog.text) == (True, False)


async def test_a_key_that_is_not_a_stream_closes_the_target(server):
    server.client.set("theirs", "kept")
    [close] = await EventRecorder(create_redis_event_target(server.url, history=1, stream="theirs"), CLOSE).wait_for()
    assert ("WRONGTYPE" in close.detail.reason, server.client.get("theirs")) == (True, b"kept")


async def test_invalid_entries_are_reported_and_skipped(server):
    async with create_redis_event_target(server.url, history=100) as target:
        ear, errors = await ears(target)
        for fields in ({"other": 1}, {"event": b"\xff"}, {"event": encode(CLOSE, None)}):
            server.client.xadd(KEY, fields)
        add(server, [1])
    assert (ear.details, [type(error) for error in errors.details]) == ([0, 1], [FrameError] * 3)


async def test_a_command_can_be_cancelled_at_every_turn_of_the_loop(server):
    """Also while a client with a socket timeout connects, or closing a target would wait for ever."""
    for turns in range(100):
        async with Redis.from_url(server.url, socket_timeout=20) as client:
            asking = asyncio.create_task(Server(client).execute(("PING",)))
            for _ in range(turns):
                await asyncio.sleep(0)
                server.client.ping()  # so Redis has answered by the next turn
            in_time = asking.cancel()
            await asyncio.wait([asking])
            assert asking.cancelled() == in_time, turns
    assert not in_time


async def test_channel_prefixes_separate_targets_and_a_database_number_only_warns(server, caplog):
    async with (
        create_redis_event_target(f"{server.url}/1", channel_prefix="staging:") as staging,
        create_redis_event_target(f"{server.url}/2", channel_prefix="live:") as live,
    ):
        assert "database" not in caplog.text
        ear, _ = await ears(live)
        await ears(staging)
        live.dispatch_event(Event("t", 1))
        await ear.wait_for(2)
    assert ear.details == [0, 1]
    async with create_redis_event_target(f"{server.url}/1"):
        assert "ignores the database number" in caplog.text


@pytest.mark.parametrize("options", [{"channel_prefix": "a*"}, {"channel_prefix": "a:", "history": 10}])
async def test_a_channel_prefix_that_cannot_work_is_refused(server, options):
    with pytest.raises(ValueError, match="channel prefix"):
        create_redis_event_target(server.url, **options)
