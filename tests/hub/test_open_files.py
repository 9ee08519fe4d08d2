"""WebSockets do not take a hub's last open files."""

from broker import Spoke
from broker.hub.http import web
from tests.rig import FAST, TIMEOUT, a_hub, until


async def test_a_spoke_is_refused_until_the_hub_has_files_to_spare(monkeypatch, caplog):
    async with a_hub(http="127.0.0.1:0") as hub:
        spoke = Spoke("device", options=FAST)
        try:
            with monkeypatch.context() as patch:
                patch.setattr(web, "open_file_limit", lambda: web.SPARE_FILES)
                spoke.start(hub.url)
                await until(lambda: "raise `ulimit -Hn`" in caplog.text and "429" in (spoke.trouble() or ""))
            await spoke.wait_connected(TIMEOUT)
        finally:
            await spoke.close()
