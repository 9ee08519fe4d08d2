"""What follows from the findings of a dial, and how they are worded."""

from __future__ import annotations

import pickle

import pytest

from broker.protocol.dial_findings import (
    DialFinding,
    Fact,
    as_message,
    describe,
    findings_of,
    is_turned_away,
    may_pass,
    names_a_cause,
    udp_advice,
    unanswered,
    with_advice,
)

NOBODY = DialFinding(Fact.UNANSWERED)
SILENT, CLOSED, REJECTED, NO_ROUTE, NO_SOCKET = (
    DialFinding(fact, "10.0.0.1:1")
    for fact in (Fact.NO_REPLY, Fact.PORT_CLOSED, Fact.REJECTED, Fact.NO_ROUTE, Fact.NO_SOCKET)
)
WORKS = DialFinding(Fact.RELAY_WORKS, "U")


def refusal(reason: str) -> DialFinding:
    return DialFinding(Fact.RELAY_REFUSES, "V", reason)


@pytest.mark.parametrize(
    ("findings", "advice"),
    [
        ([NOBODY, SILENT], "; running?"),
        ([DialFinding(Fact.OTHER, detail="wss://hub.test/ws: no answer in time")], "; running?"),
        ([NOBODY, SILENT, NO_ROUTE], "; running?"),
        ([NOBODY, CLOSED, DialFinding(Fact.RELAY_FAILED, "U", "why")], "; running?"),
        ([NOBODY, NO_ROUTE, WORKS], "; running?"),
        ([NOBODY, SILENT, refusal("hub not connected: x?")], ""),
        ([NOBODY, CLOSED, refusal("hub not admitted: x?")], ""),
        ([NOBODY, SILENT, refusal("banned: why")], ""),
        ([DialFinding(Fact.ADDRESS_TAKEN, "10.0.0.2:1"), NOBODY, NO_ROUTE], "; running?"),
        ([WORKS, refusal("invite spent: why")], ""),
        ([NOBODY, REJECTED], ""),
        ([NOBODY, SILENT, DialFinding(Fact.RELAY_SLOW, "U", "6")], ""),
        ([DialFinding(Fact.LOOKUP_FAILED, detail="why")], ""),
        ([DialFinding(Fact.LOOKUP_PENDING, detail="why")], "; running?"),
        ([NOBODY, NO_ROUTE, NO_SOCKET], "; is this machine's network up?"),
    ],
)
def test_the_peer_is_suspected_only_if_nothing_else_explains_the_failure(findings, advice):
    assert with_advice("text", findings, "running?") == f"text{advice}"


def test_a_silent_hub_gets_advice_that_fits_its_addresses():
    assert "--advertise" in udp_advice([NOBODY, SILENT])
    public = udp_advice([NOBODY, SILENT, DialFinding(Fact.NO_REPLY, "203.0.113.7:4433")])
    assert [words in public for words in ("UDP port 4433", "wss://", "--advertise")] == [True, True, False]
    for other in ([CLOSED], [NO_ROUTE], [SILENT, WORKS], [DialFinding(Fact.NO_REPLY, "127.0.0.1:1")]):
        assert not udp_advice([NOBODY, *other])


def test_only_some_refusals_may_pass():
    assert all(may_pass([refusal(f"{words}: x")]) for words in ("key in use", "busy", "hub not connected"))
    assert not may_pass([refusal("invite spent: x")])


def test_a_dial_is_turned_away_only_if_no_address_is_silent_and_there_is_no_relay():
    assert is_turned_away([NOBODY, CLOSED, NO_ROUTE])
    assert not any(map(is_turned_away, ([NOBODY], [NOBODY, CLOSED, SILENT], [NOBODY, CLOSED, WORKS])))


def test_the_findings_of_several_dials_are_described_in_order():
    findings = [DialFinding(Fact.UNANSWERED, detail="0.3"), SILENT, CLOSED, NOBODY, refusal("why {}")]
    assert describe(findings) == (
        "nobody answered at 10.0.0.1:1 (no reply), 10.0.0.1:1 (port closed) within 0.3 s; "
        "nobody answered, and no address is known; the relay V refuses this NodeId: why {}"
    )


def test_a_refusal_comes_first_unless_another_relay_works():
    assert unanswered([NOBODY, SILENT, refusal("why")], " within 1 s") == (
        "the hub was not reached within 1 s: the relay V refuses this NodeId: why "
        "(nobody answered at 10.0.0.1:1 (no reply))"
    )
    assert unanswered([NOBODY, SILENT, refusal("why"), WORKS]).startswith("the hub did not answer: nobody")


def test_a_message_carries_its_findings_and_its_words_decide_nothing():
    message = as_message([NOBODY, NO_ROUTE])
    assert findings_of(pickle.loads(pickle.dumps(message))) == [NOBODY, NO_ROUTE]  # as a part of an exception
    same_words = findings_of(str(message))
    assert describe(same_words) == message
    assert not is_turned_away(same_words)
    assert not names_a_cause(same_words)
