"""What ``help()`` and the API reference show of subscriptions, and that the members which they omit still work."""

from __future__ import annotations

import pydoc
import re
from pathlib import Path

import pytest

from broker import Spoke
from broker.spoke import GroupSubscription, Subscription

READING = ["batches", "details", "runs"]
STATUS = ["settle", "verdict", "why"]
FOR_PROGRAMS = {
    Subscription: [*READING, *STATUS, "verdicts", "summary", "positions", "queued", "paused", "max_block"],
    GroupSubscription: ["handle", *STATUS, "drain", "group"],
}


def shown_by_help(thing: object) -> list[str]:
    text = pydoc.render_doc(thing, renderer=pydoc.plaintext)
    return sorted(re.findall(r"^ \|  (?:async )?([a-z]\w*)(?:\(.*| = .*)?$", text, re.MULTILINE))


@pytest.mark.parametrize("cls", FOR_PROGRAMS)
def test_help_leads_with_an_example_and_lists_only_what_programs_use(cls: type) -> None:
    assert "async with spoke.subscribe(" in "".join(pydoc.getdoc(cls).splitlines()[:6])
    assert shown_by_help(cls) == sorted(FOR_PROGRAMS[cls])


def test_help_on_a_subscription_to_the_log_lists_the_same() -> None:
    assert shown_by_help(Spoke().subscribe("a", carrier="log")) == sorted(FOR_PROGRAMS[Subscription])


@pytest.mark.parametrize("cls", FOR_PROGRAMS)
def test_the_api_reference_lists_what_programs_use(cls: type) -> None:
    page = (Path(__file__).parents[3] / "docs/api.rst").read_text()
    first_section = page.split("\n---")[1]
    (entry,) = (one for one in first_section.split("autoclass:: broker.spoke.") if one.startswith(cls.__name__))
    assert ":no-members:" in entry
    assert re.findall(r"auto(?:method|property):: (\w+)", entry) == FOR_PROGRAMS[cls]


@pytest.mark.parametrize("carrier", ["auto", "log"])
def test_released_members_still_work(carrier: str) -> None:
    events = Spoke().subscribe("a", carrier=carrier)
    assert isinstance(events, Subscription)
    assert (events.placed, events.begun, events.marks, events.takes("a")) == (False, False, {}, False)
    assert [name for name in dir(Spoke().subscribe("a")) if name[0] != "_" and not hasattr(events, name)] == []
