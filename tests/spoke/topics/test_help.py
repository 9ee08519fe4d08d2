"""What ``help()`` and the API reference show of subscriptions, and that the members which they omit still work."""

from __future__ import annotations

import gc
import pydoc
import re
import weakref
from pathlib import Path

import pytest

from broker import Spoke
from broker.spoke import GroupSubscription, Subscription
from tests.rig import a_hub, spokes, until

READING = ["batches", "details", "runs"]
STATUS = ["settle", "verdict", "why"]
FOR_PROGRAMS = {
    Subscription: [*READING, *STATUS, "verdicts", "summary", "positions", "queued", "paused", "max_block"],
    GroupSubscription: ["handle", *STATUS, "drain", "group"],
}


@pytest.mark.parametrize("cls", FOR_PROGRAMS)
def test_help_leads_with_an_example_and_what_programs_use(cls: type) -> None:
    text = pydoc.render_doc(cls, renderer=pydoc.plaintext)
    lead = text[: text.index("for the spoke's own use")]
    assert "async with spoke.subscribe(" in lead
    assert "defined here" not in lead
    assert [name for name in FOR_PROGRAMS[cls] if f"`{name}`" not in lead] == []


@pytest.mark.parametrize("cls", FOR_PROGRAMS)
def test_the_api_reference_lists_what_programs_use(cls: type) -> None:
    page = (Path(__file__).parents[3] / "docs/api.rst").read_text()
    first_section = page.split("\n---")[1]
    (entry,) = (one for one in first_section.split("autoclass:: broker.spoke.") if one.startswith(cls.__name__))
    assert ":no-members:" in entry
    assert re.findall(r"auto(?:method|property):: (\w+)", entry) == FOR_PROGRAMS[cls]


@pytest.mark.parametrize("carrier", ["auto", "log"])
def test_every_carrier_gives_a_subscription_with_what_programs_use(carrier: str) -> None:
    events = Spoke().subscribe("a", carrier=carrier)
    assert isinstance(events, Subscription)
    assert [name for name in FOR_PROGRAMS[Subscription] if not hasattr(events, name)] == []


async def test_a_finished_subscription_is_freed_without_the_garbage_collector() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "reader") as (reader,):
        gc.disable()
        try:
            async with reader.subscribe("a") as events:
                reference = weakref.ref(events)
            del events
            await until(lambda: reference() is None)
        finally:
            gc.enable()
