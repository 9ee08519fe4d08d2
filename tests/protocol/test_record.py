"""A `Record` behaves like a frozen dataclass."""

import pickle
from dataclasses import FrozenInstanceError, asdict, replace

import pytest

from broker.protocol.messages import LostMessage, PendingMessage, RemovedMessage, RepairMessage
from broker.protocol.record import Record

RANGE = ("news", "ann", "epoch", 1, 2)


def test_records_are_equal_by_class_and_fields():
    built = RepairMessage(*RANGE)
    assert len({built, RepairMessage.read(built.to_json()), pickle.loads(pickle.dumps(built)), replace(built)}) == 1
    assert built not in (PendingMessage(*RANGE), replace(built, b=3), RANGE)


def test_a_record_cannot_be_changed():
    message = LostMessage(*RANGE)
    with pytest.raises(FrozenInstanceError):
        message.why = "other"
    with pytest.raises(FrozenInstanceError):
        del message.topic
    assert repr(message) == "LostMessage(topic='news', author='ann', epoch='epoch', a=1, b=2, why=None)"


def test_the_constructor_checks_its_arguments_and_makes_new_defaults():
    assert RemovedMessage().hubs is not RemovedMessage().hubs
    with pytest.raises(TypeError, match=r"LostMessage.__init__\(\) missing 1 required"):
        LostMessage(*RANGE[:4])
    with pytest.raises(ValueError, match="from must not be greater"):
        LostMessage(*RANGE[:3], 2, 1)


def test_a_subclass_has_its_own_fields_after_its_parent_was_used():
    class Parent(Record):
        a: int

    class Child(Parent):
        b: int = 2

    assert [asdict(Parent(1)), asdict(Child(1, b=3))] == [{"a": 1}, {"a": 1, "b": 3}]
