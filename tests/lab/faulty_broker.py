"""The ``broker`` command, with bugs that a test switches on by creating the file ``NODE.NAME.bug`` in the lab."""

import asyncio
import os
import sys
from pathlib import Path
from types import SimpleNamespace

from broker import Spoke
from broker.cli import main
from broker.lab import node
from broker.lab.host import READINGS
from broker.protocol.topics.sequence import Sequences
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.subscription import Subscription

NAME = sys.argv[sys.argv.index("--name") + 1] if "--name" in sys.argv else ""
init, batches, publish, not_ready = Subscription.__init__, Subscription.batches, Spoke.publish, SpokeRuntime.not_ready
load, on_event = READINGS["host.load"], Sequences.on_event


def switch(bug):
    return Path(os.environ.get("BROKER_LAB", ""), f"{NAME}.{bug}.bug")


async def hang_while(bug):
    while switch(bug).exists():  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def faulty_batches(self):
    async for batch in batches(self):
        await hang_while("stuck")
        if switch("skips").exists():
            switch("skips").unlink()
            del batch[0]
        yield batch


async def faulty_publish(self, *arguments):
    await hang_while("mute")
    return await publish(self, *arguments)


async def faulty_sleep(seconds):
    await hang_while("idle")
    await asyncio.sleep(seconds)


def faulty_on_event(self, topic, publisher, epoch, seq, *arguments, **options):
    if switch("doubts").exists():
        self.doubt_all(())
    is_ignored = seq % 5 == 0 and switch("gaps").exists()
    return [] if is_ignored else on_event(self, topic, publisher, epoch, seq, *arguments, **options)


def on_each_event(self, topic, publisher, epoch, first, items, now, **options):
    key = topic, publisher, epoch
    return [ready for seq, one in enumerate(items, first) for ready in self.on_event(*key, seq, one, now, **options)]


def faulty_load():
    assert not switch("raises").exists()
    return load()


def with_short_queue(self, *arguments, **options):
    init(self, *arguments, **options | {"policy": "drop_oldest", "bound": 30})


if __name__ == "__main__":
    Subscription.batches, Spoke.publish, READINGS["host.load"] = faulty_batches, faulty_publish, faulty_load
    SpokeRuntime.not_ready = lambda self: "a bug" if switch("unready").exists() else not_ready(self)
    Sequences.on_event, Sequences.on_run = faulty_on_event, on_each_event
    node.asyncio = SimpleNamespace(**vars(asyncio) | {"sleep": faulty_sleep})
    if NAME == "guest":
        Subscription.__init__ = with_short_queue
    sys.exit(main())
