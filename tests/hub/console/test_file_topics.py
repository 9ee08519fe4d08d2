"""The list of topics from which the console's Rollouts page chooses."""

from tests.hub.access.rig import admin_of
from tests.hub.console.rig import ask, item
from tests.rig import a_hub, a_peer


async def test_a_watcher_sees_the_topics_of_files_to_which_it_may_publish(tmp_path):
    access = {"default": ["team"], "scopes": {"team": {"call": ["hub.watch"], "publish": ["ours.*"]}}}
    (tmp_path / "file").write_text("1")
    async with a_hub(data=tmp_path / "hub", access=access) as hub, admin_of(hub) as admin, a_peer(hub.ticket) as peer:
        await admin.publish("ours.news", {"sha256": "no file"}, confirm=True)
        for topic in "theirs.firmware", "ours.firmware":
            await admin.send_file(topic, tmp_path / "file")
        ask(peer, "files")
        while not (rows := (await item(peer))["rows"]):
            pass
        assert rows == {"ours.firmware": {"topic": "ours.firmware"}}
