"""The parts of the emulated network and its fleets that need no root."""

import zlib

import pytest

from broker.errors import UsageError
from broker.lab import wan
from broker.lab.fleet_worker import Inbox


def test_the_error_names_every_missing_requirement(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr(wan, "TUN", tmp_path / "tun")
    with pytest.raises(UsageError, match=r"needs `ip` .*`cc` .*root, .*/tun"), wan.Wan(tmp_path):
        pass


def test_too_many_spokes_are_refused():
    with pytest.raises(ValueError, match="0 to 244 spokes, not 245"):
        wan.spoke_hosts(245)


def detail(publisher, number, sent_at):
    content = {"padding": "abc", "crc": zlib.crc32(b"abc", number)}
    return {"publisher": publisher, "number": number, "sent_at": sent_at, **content}


@pytest.mark.parametrize("damage", [{"padding": "abd"}, {"number": 6}])
def test_a_damaged_event_is_not_a_delivery(damage):
    inbox = Inbox()
    inbox.record("a", detail(3, 5, 1.0) | damage)
    assert inbox.deliveries == []


def test_an_inbox_counts_duplicates_and_reordering_per_publisher_and_topic():
    inbox = Inbox()

    def record(topic, publisher, number, sent_at=1.0):
        inbox.record(topic, detail(publisher, number, sent_at))

    record("a", 3, 5)
    record("b", 3, 4)
    record("a", 4, 3)
    record("a", 3, 0, sent_at=2.0)  # a restarted publisher
    assert (len(inbox.deliveries), inbox.duplicates, inbox.out_of_order) == (4, 0, 0)
    inbox.reset()
    record("a", 3, 5)
    record("b", 3, 2)
    assert (len(inbox.deliveries), inbox.duplicates, inbox.out_of_order) == (1, 1, 1)
