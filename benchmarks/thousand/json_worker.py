"""The fleet process of the row ``json``, whose events carry a product catalogue instead of random padding.

It imports nothing from ``benchmarks``, so that it also runs with the package of another checkout.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
import zlib
from collections.abc import Iterator

import orjson

import broker
from broker.lab.fleet_worker import POLL_SECONDS, Inbox, Json, SpokeWorker, serve

__all__ = ["catalogue"]

WORDS = 5_000
SYLLABLES = [start + end for start in "bcdfghklmnprstvw" for end in ("a", "e", "i", "o", "u", "ar", "en", "ol", "is")]
WAREHOUSES = ("rotterdam", "hamburg", "lyon", "milan", "porto", "gdansk", "malmo", "graz")


def products() -> Iterator[Json]:
    """Yield the same endless series of products on every call. Their invented words follow Zipf's law."""
    rng = random.Random(0)
    words = ["".join(rng.choices(SYLLABLES, k=rng.randint(1, 4))) for _ in range(WORDS)]
    weights = list(itertools.accumulate(1 / rank for rank in range(1, WORDS + 1)))
    brands, categories = rng.sample(words, 60), rng.sample(words, 40)

    def text(least: int, most: int) -> str:
        return " ".join(rng.choices(words, cum_weights=weights, k=rng.randint(least, most))).capitalize()

    for number in itertools.count(100_000):
        yield {
            "id": number,
            "barcode": f"400{rng.randrange(10**10):010}",
            "name": text(2, 4),
            "description": text(4, 14),
            "brand": rng.choice(brands).title(),
            "category": rng.choice(categories),
            "status": rng.choices(("available", "backordered", "discontinued"), (8, 1, 1))[0],
            "price": {"amount": round(rng.lognormvariate(3, 1), 2), "currency": "EUR", "tax": rng.choice((7, 19))},
            "dimensions": {name: rng.randint(1, 120) for name in ("width_cm", "height_cm", "depth_cm")},
            "stock": [
                {"warehouse": name, "quantity": rng.randrange(500), "reserved": rng.randrange(10)}
                for name in rng.sample(WAREHOUSES, rng.randint(1, 4))
            ],
            "rating": {"average": round(rng.uniform(2.5, 5), 1), "count": round(rng.expovariate(0.01))},
            "updated_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(1_750_000_000 + rng.randrange(10**7))),
        }


def catalogue(count: int, size: int) -> list[list[Json]]:
    """Return ``count`` pages of products, whose JSON has ``size`` bytes on average."""
    pages: list[list[Json]] = [[] for _ in range(count)]
    total = 0
    for product in products():
        if total >= count * size:
            break
        pages[total // size].append(product)
        total += len(orjson.dumps(product)) + 1
    return pages


class CatalogueInbox(Inbox):
    def record(self, topic: str, detail: Json) -> None:
        super().record(topic, detail | {"padding": orjson.dumps(detail["products"]).decode()})


class CatalogueWorker(SpokeWorker):
    async def open_client(self, host: int, address: str, settings: Json) -> None:
        if settings["topics"]:
            self.inboxes[host] = CatalogueInbox()
        await super().open_client(host, address, settings)

    async def publish(
        self, topics: list[str], count: int, size: int, rate: float, hosts: list[int] | None, options: Json
    ) -> tuple[int, float]:
        self._pages = iter(catalogue(count, size))
        await asyncio.sleep(POLL_SECONDS)  # the clock charges that work now, before the burst begins
        return await super().publish(topics, count, 0, rate, hosts, options)

    async def send(self, host: int, topic: str, detail: Json, options: Json) -> None:
        del detail["padding"]
        page = next(self._pages)
        detail |= {"products": page, "crc": zlib.crc32(orjson.dumps(page), detail["number"])}
        await super().send(host, topic, detail, options)


if __name__ == "__main__":
    broker.run(serve(CatalogueWorker()))
