"""The dependency rules of docs/internals/architecture.md. tests/test_imports.py checks for import cycles."""

from __future__ import annotations

import ast
import asyncio
import re
import sys
import threading
from base64 import b64encode
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from random import Random

import pytest

from broker import Event, Hub, connect
from broker.config import HubConfig
from broker.hub.component import Component
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.hub import router_on
from tests.hub.gossip.rig import has_all_reports, treat_as_distant
from tests.rig import a_hub, details, spokes, take, until

pytestmark = pytest.mark.lint

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "broker"
IO_MODULES = {
    "hub/hub.py", "hub/relay_watch.py", "hub/addresses.py", "hub/cluster/joining.py",
    "hub/store/redis_commits.py", "hub/store/redis_restoring.py",
    "hub/store/opening.py", "hub/store/redis.py", "hub/store/worker.py",
    "hub/cluster/opening.py", "hub/cluster/membership.py", "hub/cluster/stored_access.py",
    "hub/store/sqlite.py", "hub/store/sqlite_checkpoint.py", "hub/store/sqlite_format.py",
    "hub/store/redis_migration.py", "hub/groups/election.py", "hub/http/api.py", "hub/http/connection.py",
    "hub/http/receipts.py", "hub/scrape/routes.py", "hub/move/steps.py", "hub/move/target.py", "hub/ticket_writer.py",
    "hub/rights_check.py",
}  # fmt: skip
"""The hub's modules that do I/O, and so may use the real clock and asyncio."""


def imports(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def importers(folder, pattern):
    paths = list((PACKAGE / folder).rglob("*.py"))
    assert paths
    wanted = re.compile(rf"({pattern})\b").match
    return {path.relative_to(PACKAGE).as_posix() for path in paths if any(map(wanted, imports(path)))}


def test_no_component_imports_the_router():
    assert importers("hub", r"broker\.hub\.(router|wiring)") == {"hub/hub.py", "hub/wiring.py"}


def test_components_get_clock_and_rng_injected():
    assert importers("hub", r"time|datetime|secrets|uuid|asyncio|random(?!\.Random)") - IO_MODULES == set()


@pytest.mark.parametrize(
    ("folder", "others"),
    [
        ("hub", "spoke|cli|lab"),
        ("spoke", "hub|cli|lab"),
        ("transport", "hub|spoke"),
        ("monitoring", "hub|http_server"),
        ("http_server", "hub|spoke"),
        ("hub/topics", "hub.gossip|hub.cluster"),
        ("hub/gossip", "hub.cluster"),
        ("hub/store", "hub.topics|hub.history|protocol.topics.(shared_)?ring"),
        ("hub/history", "hub.topics|hub.log|hub.groups"),
    ],
)
def test_a_package_does_not_import(folder, others):
    assert importers(folder, rf"broker\.({others})") == set()


def test_no_hook_of_the_hub_is_assigned_from_outside():
    """A component gets its callbacks as arguments, or listeners through a method."""
    found = [
        f"{path.relative_to(PACKAGE)}: {ast.unparse(node)}"
        for path in (PACKAGE / "hub").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if node.attr.startswith(("on_", "before_", "after_")) and ast.unparse(node.value) != "self"
    ]
    records = {"hub/spokes/dialling.py: dialled.on_failure"}
    assert set(found) == records  # each belongs to the module that assigns it


def test_topics_exposes_none_of_its_parts():
    topics = router_on(FakeEndpoint(), HubConfig(open=True), ManualClock()).topics
    assert {name for name in vars(topics) if name[0] != "_"} == {"by_name", "commit_may_wait", "controls"}


def test_each_component_is_listed_once_and_each_message_has_one_handler():
    router = router_on(FakeEndpoint(), HubConfig(open=True), ManualClock())
    assert len(set(router.components)) == len(router.components)
    assert {one for one in vars(router).values() if isinstance(one, Component)} <= set(router.components)
    types = [type for part in router.components for type in part.controls]
    assert sorted(set(types)) == sorted(types)


def test_only_fault_injection_and_the_simulated_redis_patch_anything():
    """The modules that talk to Redis are among `IO_MODULES`, so the simulator cannot pass them its clock."""
    paths = [path for folder in ("sim", "fuzz") for path in (ROOT / "tests" / folder).glob("*.py")]
    patching = {path.name for path in paths if re.search(r"setattr\(|sys\.modules|mock", path.read_text())}
    assert {name for name in patching if not name.startswith("test_")} == {
        "mutations.py",
        "old_faults.py",
        "cluster.py",
    }


def section_under(heading):
    """Return the text of the architecture page from one heading to the next."""
    page = (ROOT / "docs/internals/architecture.md").read_text()
    return page.partition(f"# {heading}\n")[2].partition("\n#")[0]


def steps_under(heading):
    """Return the functions in the table of one section of the architecture page."""
    return re.findall(r"^\| \d+ \| `([^`]+)` \|", section_under(heading), re.MULTILINE)


def places_under(heading):
    """Return each function in a section's table together with the file that the table names."""
    places = re.findall(r"^\| \d+ \| `([^`]+)` \| `([^`]+)` \|", section_under(heading), re.MULTILINE)
    assert len(places) == len(steps_under(heading)) >= 5
    return [(function, str(PACKAGE / file)) for function, file in places]


@contextmanager
def first_calls():
    """Record the functions that run, as keys in the order of their first calls.

    Later calls do not count, because the throttle polls and every member takes the last steps. A subscription's
    iterator counts when it returns an event, since it is called long before.
    """
    called = {}

    def trace(frame, event, argument):
        code = frame.f_code
        if isinstance(argument, Event) if code.co_name == "__anext__" else event == "call":
            called.setdefault((code.co_qualname, code.co_filename))

    sys.setprofile(trace)
    try:
        yield called
    finally:
        sys.setprofile(None)


def assert_takes_steps(heading, called):
    places = places_under(heading)
    assert [place for place in called if place in places] == places


async def broadcast(publisher, subscriptions, detail, **options):
    await publisher.publish("news", detail, **options)
    for events in await asyncio.gather(*(take(subscription, 1) for subscription in subscriptions)):
        assert details(events) == [detail]


async def test_a_durable_event_takes_the_steps_of_the_architecture_page(tmp_path):
    steps = steps_under("The path of a durable event")
    taken = []
    assert len(steps) > 10

    def trace(frame, event, _argument):
        if event == "call" and frame.f_code.co_qualname in steps:
            taken.append(frame.f_code.co_qualname)

    threading.setprofile(trace)  # for the store's worker
    try:
        async with Hub(HubConfig(open=True, http="", data=tmp_path)) as hub, connect(hub.ticket) as spoke:
            await spoke.publish("orders", 1, confirm=True)
            await until(lambda: not hub.router.store.is_committing)
            taken.clear()
            sys.setprofile(trace)
            await spoke.publish("orders", 2, confirm=True)
            sys.setprofile(None)
            assert taken == steps
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


async def test_a_gossiped_event_takes_the_steps_of_the_architecture_page(monkeypatch):
    # Twelve copies of an event that hardly compresses would take this uplink 18 s, so `auto` chooses gossip.
    treat_as_distant(monkeypatch)
    burst = b64encode(Random(0).randbytes(75_000)).decode()
    names = [f"member {number}" for number in range(12)]
    async with (
        a_hub(topics={"uplink_bytes": 50_000}) as hub,
        spokes(hub.ticket, "publisher", *names) as (publisher, *members),
        AsyncExitStack() as stack,
    ):
        subscriptions = [await stack.enter_async_context(member.subscribe("news")) for member in members]
        for subscription in subscriptions:
            await subscription.settle()
        with first_calls() as called:
            await broadcast(publisher, subscriptions, burst)
            await until(lambda: has_all_reports(hub, "news"))
        assert_takes_steps("The hub sends it", called)

        # The steps in Rust: the publisher stayed outside the swarm, and a member passed the event on.
        assert publisher.gossip_counts()["swarms"] == 0
        counts = [member.gossip_counts() for member in members]
        assert any(one.get("events_in") == 1 and one["sent_bytes"] > len(burst) / 2 for one in counts)
        await asyncio.gather(*(member.close() for member in members))  # one by one, they take seconds to leave


def test_the_architecture_names_each_subclass_for_a_shared_log():
    rows = re.findall(
        r"^\| `(\w+)` \| `(\w+)` \| `([^`]+)` \|", section_under("The path through a cluster"), re.MULTILINE
    )
    subclasses = [
        (name, base, path.relative_to(PACKAGE).as_posix())
        for path in PACKAGE.rglob("*.py")
        for name, base, others in re.findall(r"^class (Shared\w+)\((\w+)(.*)\):", path.read_text(), re.MULTILINE)
        if "Protocol" not in (base, *others.split()) and base != "StoreListener"  # those only declare or listen
    ]
    assert sorted(rows) == sorted(subclasses)


def test_the_architecture_names_each_folder():
    page = (ROOT / "docs/internals/architecture.md").read_text()
    folders = {path.parent.name for path in PACKAGE.rglob("__init__.py")}
    assert sorted(name for name in folders if not re.search(rf"[`/]{name}/", page)) == []
