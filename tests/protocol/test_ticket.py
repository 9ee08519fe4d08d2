"""Tickets survive a round trip, and decoding names any damage to one."""

from __future__ import annotations

import re
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.errors import TicketError
from broker.protocol.ticket import MAX_ADDRS, MAX_RELAYS, ClusterAddress, Ticket
from tests.protocol.rig import encode_payload

ID = "0123456789abcdef" * 4
PLAIN = Ticket(ID, ("127.0.0.1:4433", "[::1]:4433"), ("https://relay.example/",), "s3cret").encode()

text = st.text(st.characters(exclude_categories=["C", "Z"]), min_size=1, max_size=40)
tickets = st.builds(
    Ticket,
    st.text("0123456789abcdef", min_size=64, max_size=64),
    st.lists(text, max_size=MAX_ADDRS).map(tuple),
    st.lists(text, max_size=MAX_RELAYS).map(tuple),
    st.none() | text,
    message_bytes=st.none() | st.integers(512, 65_536),
    hosts=st.lists(st.sampled_from(["hub:1", "my_hub-1.example.org.:65535"]), max_size=8).map(tuple),
    cluster=st.sampled_from([None, ClusterAddress(ID), ClusterAddress(ID, ("https://a.example/b", "http://[::1]:9"))]),
)


def decode_error(given: Any) -> str:
    with pytest.raises(TicketError) as caught:
        Ticket.decode(given)
    return str(caught.value)


@given(tickets)
def test_round_trip(ticket: Ticket) -> None:
    encoded = ticket.encode()
    assert re.fullmatch("hub1[a-z2-7]+", encoded)
    assert Ticket.decode(encoded) == ticket
    wrapped = "\n ".join(encoded[at : at + 30] for at in range(0, len(encoded), 30))
    assert Ticket.decode(f"  {wrapped.upper()}\r\n") == ticket


@pytest.mark.parametrize(
    "hosts", ["hub:1", [7], ["hub"], ["hub:0"], ["hub:65536"], ["a b:1"], ["a..b:1"], ["10.0.0.1:1"], ["hub:1"] * 9]
)
def test_hosts_must_be_names_with_ports(hosts: Any) -> None:
    with pytest.raises(TicketError, match="its hosts must be a list of at most 8 host names with ports"):
        Ticket.at({"id": ID, "hosts": hosts})


@pytest.mark.slow
def test_every_changed_character_is_detected() -> None:
    for at, original in enumerate(PLAIN):
        for replacement in "abcdefghijklmnopqrstuvwxyz0123456789-=é":
            if replacement != original:
                assert decode_error(PLAIN[:at] + replacement + PLAIN[at + 1 :])


def test_every_truncation_and_every_lost_or_repeated_character_is_detected() -> None:
    for at in range(len(PLAIN)):
        assert decode_error(PLAIN[:at])
        assert decode_error(PLAIN[:at] + PLAIN[at + 1 :])
        # Repeat the character at this position.
        assert decode_error(PLAIN[:at] + PLAIN[at] + PLAIN[at:])
    assert decode_error(PLAIN + "a")


@pytest.mark.slow
@given(tickets, st.data())
def test_swapped_characters_are_detected(ticket: Ticket, data: st.DataObject) -> None:
    encoded = ticket.encode()
    at = data.draw(st.integers(0, len(encoded) - 2))
    if encoded[at] != encoded[at + 1]:
        decode_error(encoded[:at] + encoded[at + 1] + encoded[at] + encoded[at + 2 :])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("", "empty"),
        ("   ", "empty"),
        (None, "string"),
        (PLAIN[:-4], "cut off"),
        (PLAIN[:-1], "cut off"),
        ("hub1", "cut off"),
        ("hub1aaaaaaaa", "cut off"),
        ("hub2" + PLAIN[4:], "Upgrade"),
        (ID, "bare NodeId"),
        ("https://example.org", "starts with 'hub1'"),
        ("hub1" + "a" * 9_000, "at most"),
        (PLAIN[:20] + "0" + PLAIN[21:], "character 21"),
    ],
)
def test_the_error_names_the_problem(given: Any, expected: str) -> None:
    message = decode_error(given)
    assert expected in message
    assert PLAIN[10:] not in message


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (b"\x02{}", "version 2"),
        (b"\x01{", "not JSON"),
        (b"\x01[]", "not an object"),
        (b"\x01{}", "NodeId"),
        (b"\x01" + orjson.dumps({"id": ID, "addrs": "x"}), "addrs"),
        (b"\x01" + orjson.dumps({"id": ID, "addrs": [1]}), "addrs"),
        (b"\x01" + orjson.dumps({"id": ID, "relays": ["x"] * 99}), "relays"),
        (b"\x01" + orjson.dumps({"id": ID, "secret": ""}), "secret"),
        (b"\x01" + orjson.dumps({"id": ID, "cluster": ID}), "`cluster` must be an object"),
        (b"\x01" + orjson.dumps({"id": ID, "cluster": {"key": ID[1:]}}), "cluster's key"),
        (b"\x01" + orjson.dumps({"id": ID, "cluster": {"key": ID, "urls": ["ftp://a.example"]}}), "URLs such as"),
        (b"\x01" + orjson.dumps({"id": ID, "cluster": {"key": ID, "urls": [7]}}), "URLs such as"),
    ],
)
def test_invalid_content_with_a_valid_checksum_is_rejected(payload: bytes, expected: str) -> None:
    assert expected in decode_error(encode_payload(payload))


def test_a_later_hub_may_add_keys() -> None:
    assert Ticket.decode(encode_payload(b"\x01" + orjson.dumps({"id": ID, "new": 1}))) == Ticket(ID)


@pytest.mark.parametrize(
    "wrong",
    [
        ("x",),
        (ID.upper(),),
        (ID, ("",)),
        (ID, ("a\n",)),
        (ID, ("x",) * 99),
        (ID, (), ("x" * 300,)),
        (ID, (), (), "\ud800"),
    ],
)
def test_the_constructor_rejects_invalid_fields(wrong: tuple[Any, ...]) -> None:
    with pytest.raises(TicketError):
        Ticket(*wrong)


def test_encoding_rejects_a_ticket_too_long_to_paste() -> None:
    with pytest.raises(TicketError, match="leave out some"):
        Ticket(ID, tuple("x" * 250 + str(n) for n in range(32))).encode()


def test_the_secret_is_not_shown() -> None:
    assert "s3cret" not in repr(Ticket.decode(PLAIN))


def test_the_gossip_message_size_is_encoded_and_validated() -> None:
    """The size is one more JSON key, so programs that do not know it can still read the ticket."""
    assert Ticket.decode(Ticket(ID, message_bytes=8_192).encode()).message_bytes == 8_192
    assert Ticket.decode(Ticket(ID).encode()).message_bytes is None
    for size in (511, 65_537, True, "4096"):
        with pytest.raises(TicketError, match="512 to 65536 bytes"):
            Ticket(ID, message_bytes=size)  # type: ignore[arg-type]
