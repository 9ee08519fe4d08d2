"""The listings hub.operations, hub.spokes and hub.topics, whole and paginated, also when they exceed a frame."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any

import pytest

from broker import Spoke, connect
from broker import _gossip_ext as ext
from broker.errors import ValidationFailed
from broker.hub.calls import listings
from broker.protocol.access.policy import Policy
from broker.protocol.wire import CloseCode
from tests.rig import TIMEOUT, a_hub, a_peer, spokes, until

SMALL = {"max_frame_bytes": 8_192}


async def pages(spoke: Spoke, operation: str, **input: Any) -> list[list[dict[str, Any]]]:
    found, after = [], ""
    while True:
        page = await spoke.call(operation, {**input, "after": after})
        found.append(page["rows"])
        if (after := page["next"]) is None:
            return found


def flat(found: list[list[dict[str, Any]]], key: str) -> list[Any]:
    return [row[key] for rows in found for row in rows]


async def test_pagination_of_topics_that_are_added_and_removed_between_pages() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "one") as (one,), one.subscribe("t.*", "x"):
        for number in range(25):
            await one.publish(f"t.{number:02}", number)
        await one.flush()
        names = sorted([*(f"t.{number:02}" for number in range(25)), "t.*", "x"])
        assert flat([await one.call("hub.topics")], "topic") == names
        found = await pages(one, "hub.topics", limit=10)
        assert [len(rows) for rows in found] == [10, 10, 7]
        assert flat(found, "topic") == names
        assert {tuple(row.items()) for rows in found for row in rows if row["topic"] == "x"} == {
            (
                ("topic", "x"),
                ("subscribers", 1),
                ("by_gossip", 0),
                ("carrier", "stream"),
                ("authors", 0),
                ("events", 0),
                ("kept", 0),
                ("stored", None),
            )
        }
        exactly = await one.call("hub.topics", {"limit": len(names)})
        assert (len(exactly["rows"]), exactly["next"]) == (len(names), None)
        first = await one.call("hub.topics", {"limit": 5})
        await one.publish("a", 1)
        await one.publish("t.99", 1)
        await one.flush()
        rest = await one.call("hub.topics", {"after": first["next"]})
        assert flat([first["rows"], rest["rows"]], "topic") == sorted([*names, "t.99"]), "what was there is there once"


async def test_a_schema_too_deep_for_a_listing_is_refused_and_others_can_list() -> None:
    """Such a schema would close the connection of every spoke that lists the operations."""

    def nested(levels: int) -> dict[str, Any]:
        schema: dict[str, Any] = {}
        for _ in range(levels - 1):
            schema = {"not": schema}
        return schema

    async with a_hub() as hub, spokes(hub.ticket, "one") as (one,):
        for levels, taken in ((245, True), (246, False)):
            async with a_peer(hub.ticket, hello=False) as peer:
                operation = {"id": "t.deep", "kind": "query", "inputSchema": nested(levels)}
                peer.send("hub.register", {"operations": [operation]})
                if taken:
                    await peer.receive("hub.register")
                else:
                    code, reason = await peer.wait_closed()
                    assert (code, "nested too deep" in reason) == (CloseCode.BAD_REGISTRATION, True)
                found = flat(await pages(one, "hub.operations"), "operation")
                assert ("t.deep" in found) == taken
        assert one.counts()["connects"] == 1


def test_names_are_sorted_again_only_when_there_are_new_ones() -> None:
    compared = 0

    class Name(str):
        __slots__ = ()

        def __lt__(self, other: str) -> bool:
            nonlocal compared
            compared += 1
            return str.__lt__(self, other)

    names, topics = listings.SortedNames(), {Name(f"{number:04}"): 0 for number in reversed(range(1_000))}
    assert list(names.after("", topics, {"x": 0})) == [*sorted(topics), "x"]
    before = compared
    del topics["0500"]
    assert list(names.after("0498", topics, {}))[:2] == ["0499", "0501"]
    assert compared - before < 20
    topics[Name("0500")] = 0
    topics[Name("0498a")] = 0
    assert list(names.after("0498", topics, {}))[:3] == ["0498a", "0499", "0500"]


async def test_a_page_of_admitted_nodes_builds_no_more_rows_than_it_shows(monkeypatch: pytest.MonkeyPatch) -> None:
    allowed, denied = ([ext.node_id(ext.generate_secret()) for _ in range(200)] for _ in range(2))
    secret = ext.generate_secret()
    lists = {"allow": allowed, "deny": denied, "admins": [ext.node_id(secret)]}
    async with a_hub(admission=lists) as hub, connect(hub.ticket, secret=secret, timeout=TIMEOUT) as admin:
        made, scopes_of = [], Policy.scopes_of
        monkeypatch.setattr(Policy, "scopes_of", lambda self, one: made.append(one) or scopes_of(self, one))
        assert len((await admin.call("hub.admissions", {"limit": 10}))["rows"]) == 10
        assert len(made) < 20
        monkeypatch.undo()
        rows = [row for page in await pages(admin, "hub.admissions", limit=150) for row in page]
        whole = await admin.call("hub.admissions")
        assert rows == [{"list": name, **row} for name in ("admitted", "banned", "invites") for row in whole[name]]
        assert whole["counts"] == {"admitted": 201, "banned": 200, "invites": 0}


async def test_more_topics_than_a_frame_takes() -> None:
    async with a_hub(limits=SMALL) as hub, spokes(hub.ticket, "one") as (one,):
        for number in range(300):
            await one.publish(f"t.{number:03}", number)
        await one.flush()
        with pytest.raises(ValidationFailed, match=r"exceeds the frame limit \(8192 bytes\).*\"limit\": 1000"):
            await one.call("hub.topics")
        found = await pages(one, "hub.topics")
        assert len(found) > 3
        assert flat(found, "topic") == [f"t.{number:03}" for number in range(300)]


@pytest.mark.slow
async def test_more_spokes_than_a_frame_takes() -> None:
    async with a_hub(limits=SMALL) as hub, AsyncExitStack() as stack:
        names = [f"{number:02}" + "x" * 100 for number in range(30)]
        everybody = await stack.enter_async_context(spokes(hub.ticket, *names))
        with pytest.raises(ValidationFailed, match="exceeds the frame limit"):
            await everybody[0].call("hub.spokes")
        found = await pages(everybody[0], "hub.spokes", limit=20)
        assert sorted(flat(found, "name")) == names
        assert flat(found, "node_id") == sorted(spoke.node_id for spoke in everybody)


async def test_an_operation_of_many_spokes_and_one_that_is_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listings, "MAX_SPOKES_PER_ROW", 2)
    long = {"id": "t.long", "kind": "query", "description": "d" * 4_000, "inputSchema": {"title": "s" * 3_500}}
    async with (
        a_hub(limits=SMALL) as hub,
        AsyncExitStack() as stack,
        spokes(hub.ticket, "asking") as (asking,),
    ):
        for _ in range(5):
            await stack.enter_async_context(a_peer(hub.ticket, operations=("t.many", "t.many-more")))
        peer = await stack.enter_async_context(a_peer(hub.ticket))
        peer.send("hub.register", {"operations": [long]})
        await until(lambda: "t.long" in [row.id for row, _ in hub.router.calls.operations()])
        found = await pages(asking, "hub.operations", limit=3)
        many = [row for rows in found for row in rows if row["operation"] == "t.many"]
        assert [len(row["spokes"]) for row in many] == [2, 2, 1]
        assert len({spoke["node_id"] for row in many for spoke in row["spokes"]}) == 5
        ids = [id for id in flat(found, "operation") if id.startswith("t.")]
        assert ids == ["t.long"] + ["t.many"] * 3 + ["t.many-more"] * 3
        (cut,) = [row for rows in found for row in rows if row["operation"] == "t.long"]
        assert (cut["cut"], cut["description"], cut["input_schema"]) == (True, None, None)
        assert cut["spokes"][0]["node_id"] == peer.endpoint.node_id
        (whole,) = [row for rows in found for row in rows if row["operation"] == "hub.introduce"]
        assert whole["input_schema"]["required"] == ["spoke"]


@pytest.mark.parametrize(
    "input", [[], "x", {"after": 1}, {"limit": 0}, {"limit": "5"}, {"limit": True}, {"limit": 10_001}]
)
async def test_an_invalid_page_request_is_refused(input: Any) -> None:
    async with a_hub() as hub, spokes(hub.ticket, "one") as (one,):
        with pytest.raises(ValidationFailed):
            await one.call("hub.topics", input)
