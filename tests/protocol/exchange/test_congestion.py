from broker.protocol.exchange.congestion import MAX_GAIN, UploadWindow
from broker.protocol.exchange.peer import Peer, Turn

QUICK = 0.01
SLOW = 0.5


def last_growth(*durations):
    """Return how much the last of these turns adds to a hub's full window."""
    window = UploadWindow(is_hub=True)
    peer = Peer(print, "remote", round_trip=0)
    for seconds in durations:
        while not window.is_full:
            turn = Turn(peer, 0, range(1))
            window.open(turn, 1)
        before = window.size
        window.on_answer(0)
        window.on_got(turn, 1, peer_count=100, now=seconds)
    return round(window.size - before, 6)


def test_one_quick_turn_among_slow_ones_does_not_multiply_the_window():
    assert last_growth(QUICK, QUICK) == MAX_GAIN
    assert last_growth(SLOW, QUICK) == last_growth(SLOW, SLOW) < 1


def test_one_very_slow_receiver_does_not_end_the_quick_start():
    assert last_growth(30, *[QUICK] * 8) == MAX_GAIN
