"""Several programs with one key: the worst of those that are live counts, under its own name."""

from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.runtime.tasks import in_background
from broker.spoke.files import failure
from tests.hub.cluster.rig import two_hubs
from tests.hub.reports.receipts_rig import pinned, until_statuses
from tests.hub.reports.rig import CLOSED, counts, fleet, hub, missing, series  # noqa: F401 - fixtures
from tests.hub.reports.rig import TOPIC as CONFIG
from tests.rig import FAST, a_hub
from tests.spoke.files.rig import KEY, TOPIC, Installer, a_rig, booted, content, reaches, until_installed

# ruff: noqa: F811


def clones(fleet, topic=CONFIG):
    fleet.join(topic, name="other")
    return fleet.join(topic, name="first", node=99), fleet.join(topic, name="second", node=99)


@pytest.mark.parametrize("slow", [0, 1])
def test_a_clone_that_lacks_an_event_is_named_until_it_has_it(fleet, slow):
    both = clones(fleet)
    name = ("first", "second")[slow]
    fleet.publish(to=[both[1 - slow]])
    fleet.wait()
    assert fleet.receipts() == {"other": "behind", name: "behind"}
    assert set(missing(fleet.hub)) == {"other", name}
    fleet.report(both[slow])
    fleet.wait()
    assert sorted(fleet.receipts().values()) == ["behind", "received"]
    assert counts(fleet.hub) == {"behind": 1, "received": 1}


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize(("ends", "expected"), [(0, {"second": "behind"}), (1, {"first": "received"})])
def test_a_clone_that_has_gone_overrules_nobody(fleet, is_silent, ends, expected):
    both = clones(fleet)
    fleet.publish(to=both[:1])
    if is_silent:
        fleet.silence(both[ends])
    else:
        fleet.end(both[ends], **CLOSED)
    fleet.wait()
    assert fleet.receipts() == {"other": "behind"} | expected
    assert ("second" in missing(fleet.hub)) == (ends == 0)


@pytest.mark.parametrize(("has_it", "status"), [(True, "received"), (False, "missed")])
def test_a_restarted_program_has_what_its_key_had_while_the_old_connection_lingers(fleet, has_it, status):
    old = fleet.join(CONFIG, name="lima", node=99)
    fleet.publish(to=[old] if has_it else [])
    fleet.report(fleet.join(CONFIG, name="lima", node=99), first=2)
    assert fleet.receipts() == {"lima": "received" if has_it else "behind"}
    fleet.silence(old)
    fleet.wait()
    assert fleet.receipts() == {"lima": status}


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("ends", ["good", "bad"])
async def test_a_clones_success_hides_no_failed_installer(tmp_path, monkeypatch, is_cluster, ends):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0)
    async with AsyncExitStack() as stack:
        hubs = await stack.enter_async_context(two_hubs(tmp_path) if is_cluster else a_hub())
        hubs = dict(zip(("bad", "good"), hubs if is_cluster else (hubs, hubs), strict=True))
        sender = await stack.enter_async_context(connect(hubs["good"].ticket))
        spokes, installers = {}, {}
        for name, at in hubs.items():
            spokes[name] = await stack.enter_async_context(connect(pinned(at), name=name, secret=KEY, options=FAST))
            installers[name] = Installer()
            following = spokes[name].follow_file(TOPIC, tmp_path / f"{name}.bin", installers[name])
            await stack.enter_async_context(in_background(following))
        (tmp_path / "file").write_bytes(content(1))
        await sender.send_file(TOPIC, tmp_path / "file")
        for installer in installers.values():
            await installer.started.get()
        installers["bad"].finish(succeeds=False)
        await reaches(sender, "failed", "bad")
        installers["good"].finish()
        await until_installed(spokes["good"])
        assert (await reaches(sender, "failed", "bad")).status == "behind"
        await spokes[ends].close()
        await until_statuses(sender, TOPIC, **({"bad": "behind"} if ends == "good" else {"good": "received"}))


async def test_a_follower_at_a_new_path_replaces_one_that_had_an_installer(tmp_path):
    async with a_rig(tmp_path) as rig:
        for seed, path, install in ((1, "staged", lambda _: None), (2, "final", None)):
            await rig.send(content(seed))
            async with (
                connect(rig.hub.ticket, name="lima", secret=KEY) as lima,
                in_background(lima.follow_file(TOPIC, tmp_path / path, install)),
            ):
                await until_statuses(rig.sender, TOPIC, lima="received")


async def test_a_failure_beside_a_lingering_connection_outlasts_a_restart_of_the_hub(tmp_path, monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0)
    async with AsyncExitStack() as devices, a_rig(tmp_path, data=tmp_path / "data") as rig:
        await rig.send(content(1))
        for path, step in (("before", "installed"), ("after", "failed")):
            installer = await devices.enter_async_context(booted(rig.hub, tmp_path / path))
            installer.finish(succeeds=step == "installed")
            await reaches(rig.sender, step)
    async with a_rig(tmp_path, data=tmp_path / "data") as rig:
        assert (await reaches(rig.sender, "failed")).status == "offline"
