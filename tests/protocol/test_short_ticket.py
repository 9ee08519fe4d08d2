"""``NODE_ID@HOST:PORT`` in place of a ticket."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.errors import TicketError
from broker.protocol.ticket import REALM_BYTES, Ticket

NODE = "3b" * 32


@pytest.mark.parametrize(
    ("address", "addrs", "hosts"),
    [
        ("192.0.2.1:4433", ("192.0.2.1:4433",), ()),
        ("[2001:DB8:0::1]:04433", ("[2001:db8::1]:4433",), ()),
        ("Hub.example.org:4433", (), ("hub.example.org:4433",)),
        ("localhost:1", (), ("localhost:1",)),
    ],
)
def test_an_address_or_a_host_name_follows_the_node_id(address, addrs, hosts):
    expected = Ticket(NODE, addrs, hosts=hosts, message_bytes=REALM_BYTES)
    assert Ticket.read(f"{NODE}@{address}") == expected
    assert Ticket.decode(f" {NODE.upper()} @ {address}\r\n") == expected


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (f"{NODE[:-1]}@192.0.2.1:1", "this has 63 characters"),
        ("root@192.0.2.1:1", "'root' is not a NodeId"),
        (f"{NODE}@", "is not HOST:PORT"),
        (f"{NODE}@192.0.2.1", "is not HOST:PORT"),
        (f"{NODE}@192.0.2.1:65536", "is not HOST:PORT"),
        (f"{NODE}@192.0.2.1:443\n3", "is not HOST:PORT"),
        (f"{NODE}@192.0.2.1:0", "no port that others could dial"),
        (f"{NODE}@0.0.0.0:1", "nobody can dial"),
        (f"{NODE}@2001:db8::1:4433", "must be in brackets"),
        (f"{NODE}@a b:1", "neither an IP address nor a host name"),
        (f"{NODE}@192.0.2.1:1\n{NODE}@192.0.2.2:1", "one NodeId and one address"),
        (f"{NODE}@192.0.2.1:1,192.0.2.2:1", "one NodeId and one address"),
        (f"{NODE}@https://relay.example.org", "broker ticket new"),
        (NODE, "NODE_ID@HOST:PORT"),
    ],
)
def test_a_mistake_is_named(text, problem):
    with pytest.raises(TicketError, match=problem):
        Ticket.read(text)


def test_an_encoded_ticket_with_other_text_is_not_quoted_in_the_error():
    text = Ticket(NODE, secret="hush").encode()
    for damaged in (f"{text}@host:1", f"me@host:1 {text}", f"ticket: {text} from me@host"):
        with pytest.raises(TicketError) as caught:
            Ticket.read(damaged)
        assert text[-30:] not in str(caught.value)


@given(st.text())
def test_any_address_gives_a_ticket_that_can_be_encoded_or_a_ticket_error(address):
    try:
        ticket = Ticket.read(f"{NODE}@{address}")
    except TicketError:
        return
    assert Ticket.decode(ticket.encode()) == ticket
