"""History that one hub reports as unknown is also unknown at the hubs that got it from that one."""

import pytest

from broker import connect, keys
from broker.errors import Refused
from broker.hub.cluster.history import HistoryExchange
from tests.groups.rig import replace_store, store_command
from tests.hub.cluster.rig import before_history_report, has_history_report
from tests.hub.gossip.rig import joined, publish, verdict
from tests.rig import TIMEOUT, a_hub, a_peer, until


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["restored", "lost"])
async def test_a_hub_that_joins_takes_over_the_loss_of_a_store(tmp_path, caplog, fault):
    data, backup = tmp_path / "first", tmp_path / "backup.db"
    async with a_hub(data=data) as first:
        await publish(first, "jobs.kept")
        assert store_command(data, "--copy", backup) == 0
        await publish(first, "jobs.lost")
    replace_store(data, backup if fault == "restored" else None)
    async with a_hub(data=data) as first, joined(first, tmp_path) as second:
        async with connect(second.ticket) as spoke, spoke.subscribe("jobs.*", since="start") as events:
            assert await events.settle(TIMEOUT) == "unknown"
            assert "another hub" in events.why
        assert await verdict(second, "jobs.lost", since="last") == "unknown"
        assert await verdict(second, "other") == "complete"
        assert f"hub {first.node_id[:10]} cannot tell whether earlier events" in caplog.text
    for name in ("realm.key", "realm.json"):
        (tmp_path / "second" / name).unlink()
    async with a_hub(data=tmp_path / "second") as alone:
        assert await verdict(alone, "jobs.lost", since="start") == "unknown"


async def test_only_the_topics_that_the_other_hub_has_forgotten_are_unknown(tmp_path):
    config = {"data": tmp_path / "first", "topics": {"retention": {"video.>": False}}}
    async with a_hub(**config) as first:
        await publish(first, "video.1")
    async with a_hub(**config) as first, joined(first, tmp_path) as second:
        assert await verdict(second, "video.*", since="start") == "unknown"
        assert await verdict(second, "jobs.*", since="start") == "complete"


async def test_a_hub_that_has_just_joined_knows_of_all_earlier_events(tmp_path):
    topics = [f"jobs.{number}" for number in range(50)]
    async with a_hub(data=tmp_path / "first") as first:
        await publish(first, *topics)
        async with (
            joined(first, tmp_path) as second,
            connect(second.ticket) as spoke,
            spoke.subscribe("jobs.*", since="start") as events,
        ):
            await until(lambda: events.verdict != "pending" or events.verdicts)
            assert len(events.verdicts) == len(topics)
            await until(lambda: events.queued == len(topics))
            assert events.why == ""


async def test_history_is_unknown_until_the_other_hub_has_reported_it(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.hub.HISTORY_TIMEOUT", 0)
    delayed = []
    monkeypatch.setattr(HistoryExchange, "on_hub_connected", lambda *arguments: delayed.append(arguments))
    async with a_hub(data=tmp_path / "first") as first:
        await publish(first, "jobs.1")
        async with joined(first, tmp_path) as second:
            assert await verdict(second, "jobs.*", since="start") == "unknown"
            assert await verdict(second, "jobs.*") == "complete"
            monkeypatch.undo()
            for exchange, hub in delayed:
                exchange.on_hub_connected(hub)
            first.router.flush_all()
            second.router.flush_all()
            await until(lambda: not second.router.losses.joining)
            assert await verdict(second, "jobs.*", since="start") in ("complete", "repaired(1)")


@pytest.mark.slow
async def test_a_joining_hub_writes_its_ticket_when_it_knows_the_history(tmp_path, monkeypatch):
    written = []
    before_history_report(monkeypatch, lambda: written.append((tmp_path / "ticket").exists()))
    async with a_hub(data=tmp_path / "first") as first, joined(first, tmp_path, ticket_file=tmp_path / "ticket"):
        assert written[0] is False
        assert (tmp_path / "ticket").exists()


@pytest.mark.slow
async def test_a_running_hub_takes_over_a_loss_but_not_a_restart(tmp_path, caplog):
    async with a_hub(data=tmp_path / "first") as first:
        async with joined(first, tmp_path):
            await until(lambda: has_history_report(first))
        async with a_hub(data=tmp_path / "second") as second:
            await until(lambda: has_history_report(second))
            assert await verdict(first, "jobs.*", since="start") == "complete"
        replace_store(tmp_path / "second")
        async with a_hub(data=tmp_path / "second"):
            await until(lambda: "cannot tell whether earlier events" in caplog.text)
            assert await verdict(first, "jobs.*", since="start") == "unknown"


async def test_a_spoke_cannot_report_history():
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.history", {"step": "told", "own": {"all": True}})
        await peer.receive("hub.error", code="ACCESS_DENIED")
        assert await verdict(hub, ">", since="start") == "complete"


async def test_a_join_that_consumer_groups_prevent_does_not_blame_the_invite(tmp_path):
    async with (
        a_hub(data=tmp_path / "first") as first,
        connect(first.ticket, secret=keys.load(keys.admin_key_path(tmp_path / "first"))) as spoke,
        spoke.subscribe("jobs", group="workers"),
    ):
        with pytest.raises(Refused, match="Redis") as refused:
            async with joined(first, tmp_path):
                pass
        assert "invite" not in str(refused.value)
