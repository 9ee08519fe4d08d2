"""When a subscription from the last values asks the hub for a topic's last event, and takes it again."""

from __future__ import annotations

from broker.protocol.topics import last_values
from broker.protocol.topics.last_values import MAX_EARLIER, PATIENT_QUESTIONS, WAITS, LastValues
from broker.protocol.topics.positions import Origin

A, B = Origin("a", "e", 1), Origin("b", "e", 1)


def after_an_outage():
    values = LastValues()
    for origin in (A, B):
        values.on_delivered("t", origin)
    values.on_unordered("t")
    return values


def test_only_topics_with_several_publishers_are_doubted_after_an_unknown_history():
    values = LastValues()
    for topic, origin in (("one", A), ("one", A._replace(seq=2)), ("two", A), ("two", B)):
        values.on_delivered(topic, origin)
    assert values.next_due() is None
    values.on_unknown_history()
    assert [(one.topic, one.had) for one in values.due_questions(0.0)] == [("two", [A, B])]


def test_the_hubs_last_event_is_taken_again_unless_a_newer_one_has_come():
    values = after_an_outage()
    values.due_questions(0.0)
    assert (values.is_repeated("t", A), values.is_repeated("t", B)) == (True, False)
    values.on_delivered("t", B._replace(seq=2))
    assert not values.is_repeated("t", A)
    values.on_settled("t")
    assert values.next_due() is not None, "that answer was about the earlier event"


def test_the_questions_lose_patience_and_then_end():
    values = after_an_outage()
    asked = []
    while (now := values.next_due()) is not None:
        asked += [one.anyway for one in values.due_questions(now)]
    assert asked == [False] * PATIENT_QUESTIONS + [True] * (len(WAITS) - PATIENT_QUESTIONS)


def test_the_oldest_topics_and_publishers_are_forgotten(monkeypatch):
    monkeypatch.setattr(last_values, "MAX_TOPICS", 2)
    values = after_an_outage()
    origins = [Origin(f"publisher {number}", "e", 1) for number in range(MAX_EARLIER + 10)]
    for origin in origins:
        values.on_delivered("busy", origin)
    values.on_delivered("third", A)
    values.on_unknown_history()
    assert [(one.topic, one.had) for one in values.due_questions(0.0)] == [("busy", origins[-MAX_EARLIER - 1 :])]
