"""The address book: what it stores for each peer, which entries it evicts, and how it handles a broken file."""

from __future__ import annotations

import asyncio
import logging
import os
import stat
from pathlib import Path

import orjson
import pytest

from broker.discovery import address_book
from broker.discovery.address_book import MAX_ADDRESSES, MAX_PEERS, AddressBook
from broker.protocol.ticket import Ticket
from tests.rig import until


def ids(count: int) -> list[str]:
    return [f"{n:064x}" for n in range(count)]


async def test_addresses_survive_a_restart_newest_first_in_a_private_file(tmp_path: Path) -> None:
    path = tmp_path / "peers.json"
    book = AddressBook(path)
    (one, other) = ids(2)
    book.record(Ticket(one, ("127.0.0.1:1",), ("https://relay.test/",), secret="s"))
    book.record(Ticket(other, ("127.0.0.1:2",)))
    known = book.record(Ticket(one, ("127.0.0.1:3",)))
    assert known == Ticket(one, ("127.0.0.1:3", "127.0.0.1:1"), ("https://relay.test/",), secret="s")
    assert book.set_pinned(other, True)
    assert not book.set_pinned(other, True)
    await book.save()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    reloaded = AddressBook(path)
    assert reloaded.find(one) == known
    assert reloaded.find(one).secret == "s"  # type: ignore[union-attr]
    assert reloaded.pinned_peers() == [Ticket(other, ("127.0.0.1:2",))]
    assert reloaded.find("f" * 64) is None
    assert os.listdir(tmp_path) == ["peers.json"], "no temporary file remains"


async def test_a_file_that_others_can_read_is_logged_and_made_private(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "peers.json"
    book = AddressBook(path)
    address = book.record(Ticket(ids(1)[0], ("127.0.0.1:1",), secret="s"))
    await book.save()
    path.chmod(0o644)
    reloaded = AddressBook(path)
    assert reloaded.find(address.node_id) == address
    assert "others could read the address book" in caplog.text
    await reloaded.save()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_the_book_is_bounded_and_evicts_the_oldest_unpinned_peer() -> None:
    book = AddressBook(None)
    first, second, *others = ids(MAX_PEERS + 1)
    for node_id in (first, second, *others[:-1]):
        book.record(Ticket(node_id, ("127.0.0.1:1",)))
    book.set_pinned(first, True)
    book.record(Ticket(others[-1], ("127.0.0.1:1",)))
    assert len(book) == MAX_PEERS
    assert book.find(second) is None
    assert book.find(first) is not None
    for port in range(1, 3 * MAX_ADDRESSES):
        book.record(Ticket(first, (f"127.0.0.1:{port}",)))
    known = book.find(first)
    assert known is not None
    assert known.addrs == tuple(f"127.0.0.1:{port}" for port in range(3 * MAX_ADDRESSES - 1, 2 * MAX_ADDRESSES - 1, -1))


def row(node_id: object) -> dict[str, object]:
    return {"id": node_id, "addrs": ["127.0.0.1:1"]}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "cannot be read"),
        (b'{"version":1,"peers":[{"id":"', "cannot be read"),
        (b"[]", "not an object"),
        (orjson.dumps({"version": 2, "peers": []}), "version 2"),
        (orjson.dumps({"version": 1, "peers": [row("x")]}), "NodeId"),
        (orjson.dumps({"version": 1, "peers": [7]}), "not an object"),
        (orjson.dumps({"version": 1, "peers": [row("0" * 64)] * (MAX_PEERS + 1)}), "at most"),
        (b"\xff\xfe", "not UTF-8"),
    ],
)
async def test_a_broken_file_is_logged_and_the_book_starts_empty(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: bytes, reason: str
) -> None:
    path = tmp_path / "peers.json"
    path.write_bytes(content)
    with caplog.at_level(logging.WARNING, "broker.addresses"):
        book = AddressBook(path)
    assert len(book) == 0
    (record,) = caplog.records
    assert str(path) in record.message
    assert reason in record.message
    book.record(Ticket("0" * 64, ("127.0.0.1:1",)))
    await book.save()
    assert AddressBook(path).find("0" * 64) is not None


async def test_the_book_works_in_memory_if_its_file_is_inaccessible(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "peers.json"
    path.mkdir()
    book = AddressBook(path)
    book.record(Ticket("0" * 64, ("127.0.0.1:1",)))
    await book.save()
    assert "starts empty" in caplog.text
    assert "cannot be written" in caplog.text
    assert book.find("0" * 64) is not None


async def test_changes_are_batched_and_saved_automatically(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address_book, "SAVE_DELAY", 0.01)
    path = tmp_path / "peers.json"
    book = AddressBook(path)
    for node_id in ids(10):
        book.record(Ticket(node_id, ("127.0.0.1:1",)))
    assert not path.exists()
    await until(path.exists)
    assert len(AddressBook(path)) == 10
    written = path.stat().st_mtime_ns
    book.record(Ticket(ids(1)[0], ("127.0.0.1:1",)))
    await asyncio.sleep(0.05)
    assert path.stat().st_mtime_ns == written, "an unchanged book is not written again"
