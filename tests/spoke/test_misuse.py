"""Mistakes in the use of the spoke's API are explained, and help() describes its options."""

import dataclasses
from pathlib import Path

import pytest

from broker import Spoke, SpokeOptions, connect
from broker.errors import TopicError
from broker.spoke.link.failures import refusal_error
from tests.rig import a_hub, spokes, take


@pytest.mark.parametrize(("ticket", "message"), [(7, "not int"), (Path("hub.ticket"), "pass '@hub.ticket'")])
async def test_a_ticket_of_the_wrong_type(ticket, message):
    with pytest.raises(TypeError, match=f"ticket must be a string or a Ticket.*{message}"):
        async with connect(ticket):
            pass


def test_a_will_of_the_wrong_type():
    with pytest.raises(TypeError, match="will must be a Will"):
        Spoke(will=("a", 1))


async def test_a_secret_of_the_wrong_type_is_not_shown():
    async with a_hub() as hub:
        with pytest.raises(
            TypeError, match=r"^secret must be a key of 32 bytes, not str; use broker.keys.load\(FILE\)$"
        ):
            async with connect(hub.ticket, secret="abc"):
                pass


async def test_receipts_for_something_else_than_a_published_event():
    async with a_hub() as hub, spokes(hub.ticket, "a") as (spoke,):
        with pytest.raises(TypeError, match="event must be the Published"):
            await spoke.receipts("a", 5)
        with pytest.raises(TypeError, match="last must be the Published"):
            await spoke.receipts("a", await spoke.publish("a"), 5)


@pytest.mark.parametrize("value", [-1, 120, "2"])
async def test_an_invalid_max_block_is_named(value, caplog):
    message = f"max_block must be from 0 to 60 seconds; got {value!r}"
    async with a_hub() as hub, spokes(hub.ticket, "a") as (spoke,):
        subscription = spoke.subscribe("a", max_block=value)
        assert message in caplog.text
        with pytest.raises(TopicError, match=message) as caught:
            async with subscription as events:
                await take(events, 1)
        assert caught.value.code == "BAD_PATTERN"


async def test_an_invalid_max_block_still_works_beside_a_stricter_subscription():
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "a") as (spoke,),
        spoke.subscribe("a"),
        spoke.subscribe("a", max_block=-1) as events,
    ):
        await spoke.publish("a", 1)
        assert [event.detail for event in await take(events, 1)] == [1]


def test_a_listener_without_a_parameter_is_refused():
    async def listener(): ...

    with pytest.raises(TypeError, match="takes an event, its payload or both"):
        Spoke().on("a")(listener)


def test_a_refusal_gives_the_node_id_once():
    for reason in ("not admitted: NodeId f00d is not on this node's allow list", "banned"):
        error = refusal_error(32, reason, "f00d")
        assert (str(error).count("f00d"), error.reason) == (1, reason)


def test_a_subscriptions_options_can_be_read():
    assert Spoke().subscribe("a", max_block=7).max_block == 7
    assert Spoke().subscribe("a", group="w").group == "w"


def test_help_describes_every_option():
    assert [one.name for one in dataclasses.fields(SpokeOptions) if f" {one.name}: " not in SpokeOptions.__doc__] == []
