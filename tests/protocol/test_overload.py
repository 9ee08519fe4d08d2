"""When a hub counts as overloaded, and what that excuses."""

import pytest

from broker.protocol.overload import MAX_POSTPONEMENT, Load, Overload
from broker.protocol.timeouts import RECONNECT_TIME


class Readings:
    def __init__(self):
        self.overload, self.now, self.load = Overload(0), 0, Load()

    def take(self, count=1, *, received=1_000, dropped=0, queued_bytes=0, turned_away=0):
        """Take a reading each second, and return the result of the last."""
        for _ in range(count):
            self.now += 1
            was = self.load
            self.load = Load(
                was.received + received, was.dropped + dropped, queued_bytes, was.turned_away + turned_away
            )
            until = self.overload.on_reading(self.now, self.load)
        return until

    def counted(self, silence):
        return self.overload.counted(silence, self.now)


@pytest.mark.parametrize(
    ("load", "is_overload"),
    [
        ({"dropped": 50}, False),
        ({"dropped": 51}, True),
        ({"queued_bytes": 1_000_000}, False),
        ({"queued_bytes": 1_200_000}, True),
        ({"received": 0, "queued_bytes": 10_000}, False),
    ],
)
def test_only_a_hub_that_loses_or_delays_many_packets_is_overloaded(load, is_overload):
    hub = Readings()
    assert (hub.take(8, **load) is not None) == is_overload
    assert (hub.counted(8), hub.overload.seconds) == ((0, 8) if is_overload else (8, 0))


@pytest.mark.parametrize(("seconds", "recovery"), [(1, 1), (4, 4), (60, 10)])
def test_silence_counts_before_an_overload_and_after_the_recovery_from_it(seconds, recovery):
    hub = Readings()
    hub.take(2)
    assert hub.take(seconds, dropped=500) == hub.now + recovery
    hub.take(recovery + 3)
    assert hub.counted(hub.now) == 2 + 3
    assert hub.counted(2) == 2


def test_dials_that_are_turned_away_excuse_a_disconnect_but_no_silence():
    hub = Readings()
    assert hub.take(5, turned_away=1) == 5 + RECONNECT_TIME
    assert hub.counted(5) == 5
    assert hub.take(dropped=500) == 5 + RECONNECT_TIME


def test_an_endless_overload_postpones_by_five_minutes_and_a_later_one_does_so_again():
    hub = Readings()
    assert hub.take(400, dropped=500, turned_away=1) == MAX_POSTPONEMENT
    assert (hub.counted(400), hub.counted(200)) == (100, 0)
    hub.take(60)
    assert hub.take(turned_away=1) == hub.now + RECONNECT_TIME
