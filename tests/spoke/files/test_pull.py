"""The requests of a download at a limited rate, in simulated time."""

from collections import deque

import pytest

from broker.protocol.exchange.rate import RateLimit
from broker.protocol.files import Transfer
from broker.protocol.topics.sequence import Repair
from broker.spoke.files.pull import Pull

STEP = 23_040
EVENT_BYTES = 31_100
COUNT = 2_000
KEY = "files.a", "author", "epoch"
TRANSFER = Transfer("0" * 64, COUNT * STEP, STEP, *KEY[1:], 1, 1, "finished")


class Download:
    def __init__(self, rate):
        self.now = 0.0
        self.pull = Pull(KEY[0], TRANSFER, 1, RateLimit(rate, lambda: self.now))

    def requested(self):
        requests = iter(lambda: self.pull.request(self.now), None)
        return [seq for one in requests for seq in range(one.first, one.last + 1)]

    def deliver(self, seq):
        piece = {"sha256": TRANSFER.sha256, "size": TRANSFER.size, "step": STEP, "offset": (seq - 1) * STEP, "data": ""}
        self.pull.on_event(KEY, seq, piece)
        return [one.offset // STEP + 1 for one in self.pull.take(self.now)]


@pytest.mark.parametrize(("rate", "round_trip"), [(10e3, 0.6), (500e3, 0.3), (10e6, 0.04)])
def test_a_download_uses_most_of_its_rate_and_never_more(rate, round_trip):
    download = Download(rate)
    under_way = deque()
    while not download.pull.has_ended:
        assert not download.pull.expire(download.now)
        under_way += [(download.now + round_trip, seq) for seq in download.requested()]
        due = download.now + download.pull.until_due(download.now) + 1e-6
        download.now = min(due, under_way[0][0]) if under_way else due
        while under_way and under_way[0][0] <= download.now:
            download.deliver(under_way.popleft()[1])
    assert 0.9 * rate < COUNT * EVENT_BYTES / download.now < rate


def test_a_silent_hub_is_asked_for_the_same_window_until_the_download_is_hopeless():
    download = Download(1e9)
    windows = []
    while not download.pull.is_hopeless:
        download.now += 1
        windows.append(download.requested())
        download.now += download.pull.until_due(download.now) + 1e-6
        assert download.pull.expire(download.now)
    assert windows == [windows[0]] * 6
    assert 0 < len(windows[0]) * EVENT_BYTES <= 2**20


def test_pieces_are_taken_in_order_and_only_the_loss_of_a_missing_one_is_a_failure():
    download = Download(500e3)
    assert [download.deliver(seq) for seq in (2, 1, 1, 3)] == [[], [1, 2], [], [3]]
    download.pull.on_lost(Repair(*KEY, 1, 3))
    download.pull.on_lost(Repair(*KEY[:2], "other", 4, 4))
    assert not download.pull.has_failed
    download.pull.on_lost(Repair(*KEY, 4, 4))
    assert download.pull.has_failed
