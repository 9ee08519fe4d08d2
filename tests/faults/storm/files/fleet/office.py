"""The process that sends a fleet's versions and keeps asking for their receipts. It is never killed.

A command is a JSON list of the name of a method of `Office`, and its arguments. The sender is an administrator, and
names the send in its questions. A guest asks for each topic's newest one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import orjson

from broker import Published, Spoke, SpokeOptions, connect, keys
from broker.admin import Admin
from broker.errors import BrokerError
from broker.receipts import Receipts
from tests.faults.storm.client import TIMEOUT, commands, run_client
from tests.faults.storm.files.fleet.checker import unmet
from tests.faults.storm.files.fleet.plan import topics
from tests.faults.storm.files.fleet.versions import content
from tests.faults.storm.records import Record, Row

FIELDS = ("name", "status", "step", "error")
SETTLE_INTERVAL = 0.25
POLL_INTERVAL = 0.5
RECENT_SENDS = 12
"""The files and events whose receipts are asked for in turn, also after newer ones have replaced them."""


@dataclass(frozen=True)
class Sent:
    topic: str
    version: int
    first: Published
    last: Published


class Office:
    def __init__(self, admin: Spoke, guest: Spoke, file: Path, connect_admin: Callable[[], Awaitable[Spoke]]) -> None:
        self._admin, self._guest, self._connect_admin = admin, guest, connect_admin
        self._outgoing = file.with_name("outgoing.bin")
        self._record = Record(file)
        self._sent: list[Sent] = []
        self._newest: dict[str, Sent] = {}

    async def send(self, channel: str, version: dict[str, Any]) -> None:
        files, events = topics(channel)
        number = version["number"]
        self._outgoing.write_bytes(content(version))
        self._record("sending", topic=files, version=number)
        file = await self._admin.send_file(files, self._outgoing)
        self._note(Sent(files, number, file.first, file.last))
        self._record("sending", topic=events, version=number)
        event = await self._admin.publish(events, version, confirm=True, timeout=TIMEOUT)
        self._note(Sent(events, number, event, event))

    async def replace_sender(self) -> None:
        """Go on with a new spoke, which cannot send the earlier versions again."""
        await self._admin.close()
        self._admin = await self._connect_admin()

    async def accept_loss(self) -> None:
        self._record("accepting")
        await Admin(self._admin).accept_loss()

    async def close(self) -> None:
        await self._admin.close()

    def _note(self, sent: Sent) -> None:
        self._record("sent", topic=sent.topic, version=sent.version)
        self._sent.append(sent)
        self._newest[sent.topic] = sent

    async def settle(self, expected: dict[str, dict[str, Any]], seconds: float) -> None:
        """Wait until the receipts of each topic's newest send are as expected, and record the last ones."""
        deadline = time.monotonic() + seconds
        for topic, wanted in expected.items():
            while True:
                is_last = time.monotonic() > deadline
                answer = await self._ask(self._newest[topic])
                if is_last or (answer and not unmet(wanted, answer)):
                    break
                await asyncio.sleep(SETTLE_INTERVAL)
            self._record("settled", topic=topic, expected=wanted, answer=answer)
            await self._ask_as_guest(topic)

    async def poll(self) -> None:
        for older in self._in_turn():
            await asyncio.sleep(POLL_INTERVAL)
            if older:
                await asyncio.gather(*map(self._ask, {older, *self._sent[-2:]}), self._ask_as_guest(older.topic))

    def _in_turn(self) -> Iterator[Sent | None]:
        while True:
            yield from self._sent[-RECENT_SENDS:] or [None]

    async def _ask(self, sent: Sent) -> Row | None:
        asked = time.monotonic()
        with suppress(BrokerError):  # the hub is unreachable
            receipts = await self._admin.receipts(sent.topic, sent.first, sent.last)
            return self._answer(sent, receipts, asked=asked, is_admin=True)
        return None

    async def _ask_as_guest(self, topic: str) -> None:
        asked = time.monotonic()
        with suppress(BrokerError):
            receipts = await self._guest.receipts(topic)
            newest = receipts.newest and (topic, receipts.newest.epoch, receipts.newest.first)
            for sent in self._sent:
                if (sent.topic, sent.first.epoch, sent.first.seq) == newest:
                    self._answer(sent, receipts, asked=asked, is_admin=False)

    def _answer(self, sent: Sent, receipts: Receipts, **more: Any) -> Row:
        listed = [{field: getattr(one, field) for field in FIELDS} for one in receipts.subscribers]
        answer = {"topic": sent.topic, "version": sent.version, "listed": listed, **more}
        answer |= {"complete": receipts.complete, "partial": receipts.partial}
        self._record("receipts", **answer)
        return answer


async def main(file: Path, arguments: dict[str, Any]) -> None:
    ticket, options = arguments["ticket"], SpokeOptions(bind=arguments["bind"], backoff_most=0.5)
    secret = keys.load(Path(arguments["key"]))
    connect_admin = partial(connect, ticket, name="office", secret=secret, timeout=TIMEOUT, options=options)
    async with connect(ticket, name="guest", timeout=TIMEOUT, options=options) as guest, asyncio.TaskGroup() as group:
        office = Office(await connect_admin(), guest, file, connect_admin)
        polling = group.create_task(office.poll())
        async for command in commands():
            method, *rest = orjson.loads(command)
            await getattr(office, method)(*rest)
        polling.cancel()
        await office.close()


if __name__ == "__main__":
    run_client(main)
