"""A spoke refuses each feature that a hub with only the base protocol lacks, and says why."""

from datetime import timedelta

import pytest
from prometheus_client import CollectorRegistry

from broker import Spoke, connect
from broker.errors import ExecutionFailed, OperationNotFound, TopicError
from tests.interop.foreign import TIMEOUT, foreign_hub
from tests.interop.rig import ticket
from tests.spoke.rig import HEADERS

PLAIN = "this hub has only the base protocol, so it does not support "


@pytest.fixture
async def spoke():
    async with foreign_hub() as hub, connect(ticket(hub)) as spoke:
        yield spoke


@pytest.mark.parametrize(
    ("options", "feature"),
    [
        ({"since": "last"}, "since='last'"),
        ({"since": timedelta(hours=1)}, "a start at a time"),
        ({"carrier": "log"}, "carrier='log'"),
        ({"group": "w"}, "consumer groups"),
    ],
)
async def test_subscriptions(spoke, options, feature):
    with pytest.raises(TopicError, match=PLAIN + feature) as caught:
        async with spoke.subscribe("t", **options) as events:
            await anext(events)
    assert caught.value.code == "NOT_KEPT"


async def test_ttl_and_receipts(spoke):
    with pytest.raises(TopicError, match=PLAIN + "ttl"):
        await spoke.publish("t", ttl=5)
    with pytest.raises(OperationNotFound, match=PLAIN + "receipts"):
        await spoke.receipts("t")


async def test_calls(spoke):
    for call in (spoke.call, spoke.roll_call, lambda *args, **options: anext(spoke.stream(*args, **options))):
        with pytest.raises(ExecutionFailed, match=f"echo was not sent: {PLAIN}headers") as caught:
            await call("echo", headers=HEADERS)
        assert not caught.value.retryable
    with pytest.raises(ExecutionFailed, match=PLAIN + "calls to one spoke"):
        await spoke.call("echo", to="other")
    with pytest.raises(ExecutionFailed, match=PLAIN + "direct connections"):
        await spoke.direct("other")


async def test_files(spoke, tmp_path):
    with pytest.raises(OperationNotFound, match=PLAIN + "files"):
        await spoke.send_file("t", __file__)
    for limit_rate in (None, "1MB"):
        with pytest.raises(OperationNotFound, match=PLAIN + "files"):
            await spoke.receive_file("t", tmp_path / "file", timeout=TIMEOUT, limit_rate=limit_rate)


async def test_presence_and_scrapes_get_a_warning(caplog):
    app = Spoke("app", presence=True)
    app.export_metrics(CollectorRegistry(), allow_scrape=True)
    async with foreign_hub() as hub, app.running(ticket(hub)):
        await app.wait_connected(TIMEOUT)
        assert app.ready
    assert caplog.text.count(PLAIN + "presence and wills") == caplog.text.count(PLAIN + "scrapes") == 1
