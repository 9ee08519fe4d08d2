"""The random combinations of ``python -m benchmarks.realistic --draw``, and the time that each may take."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from benchmarks.realistic_limits import Limit, Times, Trial
from benchmarks.realistic_rows import Feed, Row, Trickle, branches, homes, shops
from benchmarks.thousand.lines import MOBILE, Group, Nat
from broker.lab.wan import BYTES_PER_MBIT

__all__ = ["KINDS", "LEAST_RATIOS", "Draw", "Limit", "Times", "Trial", "draw", "kind_of", "least_stream_times"]

SHARES = {"p50": 0.5, "p90": 0.9}
LEAST_RATIOS = {"text": 0.75, "file": 1, "json": 0}
"""No compression makes a payload smaller than this. Text is random base64."""
COARSE_TICK_MS = 8
"""The longest step at which a round trip in a LAN, of two steps, is still shorter than that of any line to the hub."""
TRICKLE_SECONDS = 30
"""Longer than the 20 to 26 s after which a spoke with a relay examines its network again."""
TRICKLE_INTERVALS = (3, 5, 10, 30)
FEED_SHARES = (0.3, 0.7)
"""The share of the hub's uplink that a feed needs by stream, before compression."""
EVENT_OVERHEAD_BYTES = 200

LARGE_BURST = Limit(1.2, 1.5, ("p50", "p90"))
SMALL_BURSTS = Limit(1, 0.05)
AFTER_OUTAGES = Limit(1.5, 0)
NO_BURST = Limit(0, 0, ())


class Draw(NamedTuple):
    row: Row
    limit: Limit


def draw(seed: int) -> Draw:
    """Draw a combination. Consecutive seeds take turns among the kinds, so that a few draws cover them all."""
    row, limit = KINDS[kind_of(seed)](random.Random(seed))
    return Draw(row._replace(has_calls=True), limit)


def kind_of(seed: int) -> str:
    return TURNS[seed % len(TURNS)]


def least_stream_times(row: Row) -> Times:
    """Return the times that the hub's uplink needs for a burst by stream, if it serves one device after another."""
    size = row.kilobytes * 1_000 * LEAST_RATIOS[row.payload]
    seconds = (row.devices - row.churn) * size / (row.hub_mbit * BYTES_PER_MBIT)
    return {name: share * seconds for name, share in SHARES.items()}


def _large_burst(rng: random.Random) -> Draw:
    kilobytes = rng.choice((100, 300, 1_000, 2_000))
    event_bytes, payload = rng.choice(((1_000, "text"), (4_000, "text"), (4_000, "json"), (100_000, "text")))
    row = Row(
        kilobytes=kilobytes,
        event_bytes=event_bytes,
        payload=payload,
        topics=min(rng.choice((1, 1, 3, 12)), kilobytes * 1_000 // event_bytes),
        devices=round(10 * 15 ** rng.random()),
        hub_mbit=rng.choice((5, 20, 50, 100, 200, 500, 1_000)),
        in_turn=rng.random() < 0.5,
        tick_ms=COARSE_TICK_MS,
    )
    return Draw(_with_history(row, rng), LARGE_BURST)


def _shared_addresses(rng: random.Random, network: str) -> Draw:
    row = Row(
        devices=rng.randint(16, 40),
        hub_mbit=rng.choice((10, 200, 500, 1_000)),
        kilobytes=rng.choice((500, 1_000)),
        network=network,
        tick_ms=COARSE_TICK_MS,
    )
    return Draw(_with_history(row, rng), LARGE_BURST)


def _after_outages(rng: random.Random) -> Draw:
    """Draw a small fleet with a fast hub, whose uplink cannot hide a slow connection."""
    row = Row(
        devices=rng.randint(5, 12),
        hub_mbit=1_000,
        earlier_outages=rng.randint(1, 2),
        outage_events_per_second=rng.choice((0, 0, 1, 10)),
        pause_seconds=rng.choice((5, 15, 30)),
    )
    return Draw(row, AFTER_OUTAGES)


def _small_bursts(rng: random.Random) -> Draw:
    events, kilobytes_each = rng.choice(((5, 1), (3, 3), (2, 6), (4, 4)))
    row = Row(
        devices=rng.randint(30, 80),
        hub_mbit=rng.choice((100, 500, 1_000)),
        kilobytes=events * kilobytes_each,
        event_bytes=kilobytes_each * 1_000,
        topics=rng.choice((1, 1, 2)),
        bursts=4,
        pause_seconds=1,
    )
    return Draw(row, SMALL_BURSTS)


def _slow_shops(rng: random.Random, has_relay: bool) -> Draw:
    """Draw shops that each share a slow line with a long queue, alone or among other devices, and a trickle first."""
    is_alone = rng.random() < 0.35
    groups = [_slow_shop(rng) for _ in range(rng.randint(4, 6) if is_alone else rng.randint(1, 3))]
    row = _fleet(groups, others=0 if is_alone else rng.randint(14, 20))._replace(
        hub_mbit=rng.choice((20, 100, 1_000)),
        has_relay=has_relay,
        trickle=Trickle(rng.choice(TRICKLE_INTERVALS), TRICKLE_SECONDS),
        kilobytes=rng.choice((100, 300, 500)),
    )
    return Draw(row, LARGE_BURST)


def _branches(rng: random.Random) -> Draw:
    group = branches(rng.randint(8, 20), rng.choice((6, 10, 16)), rng.choice((0.5, 1)), rng.choice((300, 1_000)))
    row = _fleet([group])._replace(hub_mbit=rng.choice((100, 1_000)))
    if rng.random() < 0.6:
        return Draw(_with_file(row, rng), LARGE_BURST)
    return Draw(_with_history(row._replace(kilobytes=rng.choice((500, 1_000))), rng), LARGE_BURST)


def _small_shops(rng: random.Random) -> Draw:
    row = _fleet([_adsl_shops(rng, rng.randint(8, 16), rng.randint(2, 4))])
    row = row._replace(hub_mbit=rng.choice((200, 1_000)), kilobytes=rng.choice((300, 500, 1_000)))
    return Draw(_with_history(row, rng), LARGE_BURST)


def _many_shops(rng: random.Random) -> Draw:
    """Draw more shops than a hub feeds before it has measured its uplink."""
    row = _fleet([_adsl_shops(rng, rng.randint(60, 80), rng.choice((2, 2, 3, 4)))])
    row = row._replace(hub_mbit=rng.choice((500, 1_000)), kilobytes=rng.choice((300, 500)), warm_up=rng.random() < 0.3)
    return Draw(row, LARGE_BURST)


def _trickle(rng: random.Random) -> Draw:
    groups = [
        homes(rng.randint(8, 14), MOBILE.down, MOBILE.up, MOBILE.queue, nat)
        for nat in (Nat.CHANGES_PORT, Nat.SYMMETRIC)
    ]
    row = _fleet(groups)._replace(
        hub_mbit=rng.choice((20, 100, 1_000)),
        has_relay=rng.random() < 0.7,
        trickle=Trickle(rng.choice(TRICKLE_INTERVALS), 2 * TRICKLE_SECONDS, range(rng.choice((1, 1, 3, 8)))),
        kilobytes=0,
        tick_ms=2 * COARSE_TICK_MS,  # there is no LAN
    )
    return Draw(row, NO_BURST)


def _feed(rng: random.Random) -> Draw:
    """Draw a hub that needs gossip for one burst, and then a feed whose streams fit its uplink."""
    slow = homes(rng.randint(4, 12), 10, rng.choice((0.5, 1)), rng.choice((300, 1_000)))
    row = _fleet([slow, homes(rng.randint(8, 12), 50, 10, 100)])
    hub_mbit = rng.choice((5, 8, 12))
    event_bytes = rng.choice((2_000, 4_000, 8_000))
    bytes_each = rng.uniform(*FEED_SHARES) * hub_mbit * BYTES_PER_MBIT / row.devices
    feed = Feed(round(bytes_each / (event_bytes + EVENT_OVERHEAD_BYTES), 1), event_bytes)
    return Draw(row._replace(hub_mbit=hub_mbit, kilobytes=rng.choice((200, 500)), feed=feed), LARGE_BURST)


def _file(rng: random.Random) -> Draw:
    row = _fleet([_slow_shop(rng) for _ in range(rng.randint(0, 2))], others=rng.randint(10, 24))
    row = row._replace(hub_mbit=rng.choice((20, 100, 1_000)), has_relay=rng.random() < 0.5)
    return Draw(_with_file(row, rng), LARGE_BURST)


def _churn(rng: random.Random) -> Draw:
    row = _fleet([_slow_shop(rng) for _ in range(rng.randint(0, 1))], others=rng.randint(16, 32))
    row = row._replace(hub_mbit=rng.choice((10, 20, 50, 200)), churn=round(rng.uniform(0.1, 0.3) * row.devices))
    if rng.random() < 0.3:
        return Draw(_with_file(row, rng), LARGE_BURST)
    return Draw(_with_history(row._replace(kilobytes=rng.choice((500, 1_000))), rng), LARGE_BURST)


def _slow_shop(rng: random.Random) -> Group:
    up = rng.choice((0.256, 0.4, 0.512, 1))
    down = rng.choice((up, 2, 8, 10))
    return shops(1, rng.randint(2, 8), down, up, rng.choice((300, 1_000, 1_500)))


def _adsl_shops(rng: random.Random, number: int, devices: int) -> Group:
    return shops(number, devices, rng.choice((6, 10, 16)), rng.choice((0.5, 1)), rng.choice((300, 1_000, 1_500)))


def _fleet(groups: Sequence[Group], others: int = 0) -> Row:
    """Return a row with these groups, and ``others`` devices on mixed lines."""
    devices = others + sum(group.number * group.line.devices for group in groups)
    return Row(devices, groups=groups, tick_ms=COARSE_TICK_MS)


def _with_file(row: Row, rng: random.Random) -> Row:
    kilobytes = rng.choice((1_000, 2_000, 3_000))
    return row._replace(payload="file", kilobytes=kilobytes, event_bytes=kilobytes * 1_000)


def _with_history(row: Row, rng: random.Random) -> Row:
    """Draw whether the burst's topics are in use, have had only a trickle, or are new."""
    chance = rng.random()
    if chance < 0.3:
        return row._replace(warm_up=True)
    if chance < 0.55:
        return row._replace(trickle=Trickle(rng.choice(TRICKLE_INTERVALS), TRICKLE_SECONDS, range(row.topics)))
    return row


KINDS: dict[str, Callable[[random.Random], Draw]] = {
    "large-burst": _large_burst,
    "carrier-nat": partial(_shared_addresses, network="carrier-grade NAT"),
    "isolated": partial(_shared_addresses, network="isolated"),
    "earlier-outages": _after_outages,
    "small-bursts": _small_bursts,
    "slow-shops": partial(_slow_shops, has_relay=False),
    "slow-shops-relay": partial(_slow_shops, has_relay=True),
    "branches": _branches,
    "small-shops": _small_shops,
    "many-shops": _many_shops,
    "trickle": _trickle,
    "feed": _feed,
    "file": _file,
    "churn": _churn,
}
TURNS = ("large-burst", *KINDS)
"""The kinds of consecutive seeds. Large bursts have two turns, because they have the most combinations."""
