"""A hub that implements only the base specification carries no headers, and a spoke says so."""

import pytest

from broker import Spoke
from broker.errors import ExecutionFailed, TopicError
from tests.interop.foreign import TIMEOUT, foreign_hub
from tests.interop.rig import ticket
from tests.spoke.rig import HEADERS, Tracing


@pytest.mark.parametrize("confirm", [False, True])
async def test_headers_are_not_lost_silently(confirm, caplog):
    app = Spoke("app", middleware=[Tracing()])
    async with foreign_hub() as hub:
        app.start(ticket(hub))
        try:
            if not confirm:
                await app.publish("early", headers=HEADERS)
            with pytest.raises(TopicError, match="queued before the spoke connected"):
                await (app.publish("early", headers=HEADERS, confirm=True) if confirm else app.flush(TIMEOUT))
            assert "early: this hub has only the base protocol" in caplog.text
            with pytest.raises(TopicError, match="does not support headers"):
                await app.publish("refused", headers=HEADERS)
            with pytest.raises(ExecutionFailed, match="does not support headers"):
                await app.call("refused", headers=HEADERS)

            await app.publish("traced")
            await app.flush(TIMEOUT)
            assert "headers" not in (await (await hub.spoke()).wait_for_type("traced"))["meta"]
            assert caplog.text.count("those that middleware adds (trace) are left out") == 1
        finally:
            await app.close()
