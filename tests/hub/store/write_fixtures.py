"""Writes the stores that test_released_stores.py opens. Run it once for a release, with that release's code:

    env $(python -m tests.releases 76e1512) python tests/hub/store/write_fixtures.py tests/hub/store/written_by_76e1512

Never rewrite an existing fixture: it stands for what users have on disk. For each engine the output has the hub's data
directory, `expected.json` (what was published, acknowledged and read, with saved positions) and for Redis `dump.rdb`.
Key files are left out: each key is one byte, 32 times. The scenario needs 0.3.0 or later; an earlier form of this file
wrote the fixtures of b985b8f.
"""

import asyncio
import json
import shutil
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

from broker import Hub, HubConfig, connect, keys
from tests.redis.servers import DURABLE, RedisServer

HUB, ADMIN, REALM, ANN, BOB, READER, DEVICE = (bytes([number]) * 32 for number in range(1, 8))
DEAD, FAILED_ONCE = (2, 5), 3
"""Events of the group "billing", by number."""
INTERLEAVED = ("axis.x", "axis.y")
"""Topics whose events alternate within a commit, so that the offsets in their rows are not consecutive."""


class Scenario:
    """Events are numbered in the order in which the hub stored them; the number is in ``detail["n"]``."""

    def __init__(self, ticket):
        self.ticket = ticket
        self.events, self.groups, self.positions, self.log_positions = [], {}, {}, {}

    async def publish(self, secret, *topics):
        """Each call is a new epoch of the publisher."""
        async with connect(self.ticket, secret=secret) as spoke:
            for topic in topics:
                n = len(self.events)
                detail = {"n": n, "text": "grüße ✓", "values": [None, True, 1.5]} if n < 20 else {"n": n}
                meta = {"key": f"key-{n}", "id": f"id-{n}"} if topic.startswith("orders.") else {}
                epoch, seq = await spoke.publish(topic, detail, **meta)
                meta |= {"author": spoke.node_id, "epoch": epoch, "seq": seq}
                self.events.append({"topic": topic, "detail": detail, "meta": meta})
                if topic not in ("readings", *INTERLEAVED):  # these are stored in batches
                    await spoke.flush()
            await spoke.flush()

    def join(self, spoke, name, pattern, since="start", in_order=False, **policy):
        first = 0 if since else len(self.events)
        self.groups[name] = {"pattern": pattern, "in_order": in_order, "first": first, "acknowledged": []}
        self.groups[name] |= {"dead": [], "failed_once": []}
        return spoke.subscribe(pattern, group=name, since=since, in_order=in_order, **policy)

    async def acknowledge(self, name, event):
        await event.ack()
        self.groups[name]["acknowledged"].append(event.detail["n"])

    async def save_positions(self, spoke, name, pattern, count):
        for carrier, saved in (("auto", self.positions), ("log", self.log_positions)):
            async with spoke.subscribe(pattern, since="start", carrier=carrier) as events:
                read = [(await anext(events)).detail["n"] for _ in range(count)]
                assert await events.settle() == "complete"
                saved[name] = {"pattern": pattern, "read": read, "positions": events.positions()}

    async def run(self):
        async with connect(self.ticket, name="reader", secret=READER) as spoke:
            await self.publish(ANN, *["orders.eu"] * 8, "orders.us", "state.door")
            await self.publish(BOB, "orders.us", "orders.eu")

            # Progress with gaps: two dead letters, and an event that waits for its second attempt.
            async with self.join(spoke, "billing", "orders.*") as events:
                for _ in range(11 + len(DEAD)):
                    event = await anext(events)
                    if event.detail["n"] in DEAD:
                        event.retry(after=0)
                    elif event.detail["n"] == FAILED_ONCE:
                        event.retry(after=3)
                    else:
                        await self.acknowledge("billing", event)
            self.groups["billing"] |= {"dead": DEAD, "failed_once": [FAILED_ONCE]}
            async with self.join(spoke, "late", "orders.*", since=None, max_attempts=7, backoff=[1, 30], timeout=600):
                pass
            await self.save_positions(spoke, "caught up", ">", len(self.events))

            await self.publish(ANN, "orders.eu", "orders.eu", "orders.asia", "state.door", *["readings"] * 200)
            await self.publish(BOB, "orders.us", *INTERLEAVED * 5)
            for name, pattern, count in (("audit", "orders.eu", 4), ("finished", "state.door", 2)):
                async with self.join(spoke, name, pattern, in_order=name == "audit") as events:
                    for _ in range(count):
                        await self.acknowledge(name, await anext(events))
            await self.save_positions(spoke, "within an epoch", "orders.eu", 3)
            await self.save_positions(spoke, "within a batch", "readings", 77)
            await self.save_positions(spoke, "between topics", "axis.*", 3)
            await self.save_positions(spoke, "at the end", ">", len(self.events))
        return {
            "groups": self.groups,
            "positions": self.positions,
            "log_positions": self.log_positions,
            "events": self.events,
        }


async def write(out, engine):
    data = out / "data"
    data.mkdir(parents=True)
    for name, secret in (("hub", HUB), ("admin", ADMIN), ("realm", REALM)):
        keys.save(data / f"{name}.key", secret)
    config = {"open": True, "http": "", "data": data, "store": {"engine": engine}, "groups": {"max_attempts": 2}}
    async with asyncio.timeout(60), AsyncExitStack() as outliving, Hub(HubConfig.model_validate(config)) as hub:
        expected = await Scenario(hub.ticket).run()
        # subscribers.json gets the reader, which has left, and a device that is connected when the hub stops.
        device = await outliving.enter_async_context(connect(hub.ticket, name="device", secret=DEVICE))
        await (await outliving.enter_async_context(device.subscribe("state.*"))).settle()
    (out / "expected.json").write_text(json.dumps(expected) + "\n")
    for path in (*data.glob("*.key"), data / "lock"):
        path.unlink()


def main(out):
    asyncio.run(write(out / "sqlite", "sqlite"))
    with tempfile.TemporaryDirectory() as scratch, RedisServer(Path(scratch), *DURABLE) as server:
        asyncio.run(write(out / "redis", server.url))
        server.client.save()
        shutil.copy(server.folder / "dump.rdb", out / "redis")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
