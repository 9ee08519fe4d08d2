"""The library does not block its program's event loop while it connects, closes, or works with files."""

import asyncio
import os
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from broker import connect
from broker.discovery import address_book
from broker.discovery.address_book import AddressBook
from broker.hub.data_dir import read_state
from broker.protocol.ticket import Ticket
from broker.relay.server import RelayConfig, RelayServer
from broker.runtime.ffi import attach
from broker.spoke.outboxes.file import OutboxFile
from tests.rig import FAST, TIMEOUT, a_hub, until
from tests.runtime.rig import WatchedDisk

ROOT = Path(__file__).parents[2]

ENDS_WITHOUT_CLOSING = """
import atexit, sys, threading, broker
from broker.discovery import address_book

def refuse(_):
    raise RuntimeError("can't create new thread at interpreter shutdown")

address_book.SAVE_DELAY = 100
client = broker.Client(sys.argv[1], options=broker.SpokeOptions(address_book=sys.argv[2]))
client.publish("orders", 1)
atexit.register(setattr, threading.Thread, "start", refuse)  # as Python 3.12 does
"""


@pytest.fixture
def disk(monkeypatch):
    disk = WatchedDisk(monkeypatch)
    yield disk
    disk.resume()
    assert not disk.on_the_loop, "\n".join(disk.on_the_loop)


def run_python(*arguments):
    ended = subprocess.run([sys.executable, "-W", "error", *arguments], cwd=ROOT, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize("runner", ["asyncio", "broker"])
def test_closing_lets_other_tasks_run_and_ends_even_if_it_is_cancelled(runner):
    logged = run_python("-m", "tests.runtime.closing_program", runner)
    assert "Traceback" not in logged
    assert "Warning" not in logged


@pytest.mark.slow
async def test_a_client_is_closed_at_the_exit_where_no_thread_can_start(tmp_path):
    async with a_hub() as hub:
        assert await asyncio.to_thread(run_python, "-c", ENDS_WITHOUT_CLOSING, hub.ticket, tmp_path / "book") == ""
        await until(lambda: not hub.router.sessions, FAST.idle_timeout / 2)
        assert AddressBook(tmp_path / "book").find(hub.node_id) is not None


async def test_connecting_sending_a_file_and_closing_wait_for_the_disk_in_threads(tmp_path, disk):
    content = os.urandom(200_000)
    (tmp_path / "sent").write_bytes(content)
    options = replace(FAST, address_book=tmp_path / "book")
    async with (
        a_hub(data=tmp_path / "data", ticket_file=tmp_path / "ticket") as hub,
        connect(f"@{tmp_path / 'ticket'}", timeout=TIMEOUT) as sender,
        connect(hub.ticket, options=options, timeout=TIMEOUT) as receiver,
    ):
        await sender.send_file("firmware", tmp_path / "sent")
        await receiver.receive_file("firmware", tmp_path / "received", timeout=TIMEOUT)
    assert (tmp_path / "received").read_bytes() == content
    assert AddressBook(tmp_path / "book").find(hub.node_id) is not None
    assert disk.elsewhere == {"fsync", "replace", "file_digest"}


async def test_a_restarted_hub_forgets_its_clean_stop_before_it_takes_events(tmp_path, monkeypatch):
    async with a_hub(data=tmp_path):
        pass
    assert read_state(tmp_path).mark is not None
    marks = []
    monkeypatch.setattr("broker.hub.hub.attach", lambda *args: marks.append(read_state(tmp_path).mark) or attach(*args))
    async with a_hub(data=tmp_path):
        assert marks == [None]


async def test_an_outbox_is_closed_in_a_thread(tmp_path, monkeypatch):
    close = OutboxFile.close
    threads = []
    monkeypatch.setattr(OutboxFile, "close", lambda file: threads.append(threading.current_thread()) or close(file))
    async with a_hub() as hub, connect(hub.ticket, secret=os.urandom(32)) as spoke, spoke.outbox(tmp_path / "outbox"):
        pass
    assert threads
    assert threading.current_thread() not in threads


async def test_a_relay_writes_its_keys_in_a_thread(tmp_path, disk):
    async with RelayServer(RelayConfig(bind="127.0.0.1:0", http="", data=tmp_path)):
        assert "fsync" in disk.elsewhere


async def test_the_address_book_keeps_its_last_change_on_a_slow_disk(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(address_book, "SAVE_DELAY", 0)
    book = AddressBook(tmp_path / "book")
    peers = [Ticket(f"{number:064x}", ("192.0.2.1:1",)) for number in range(3)]
    disk.stall()
    book.record(peers[0])
    await disk.until_a_write_is_held()
    saves = []
    for peer in peers[1:]:
        book.record(peer)
        saves.append(asyncio.create_task(book.save()))
        await asyncio.sleep(0)
    saves[-1].cancel()
    await asyncio.sleep(0)
    assert not any(save.done() for save in saves)
    disk.resume()
    await asyncio.wait(saves[-1:])
    assert saves[-1].cancelled()
    assert len(AddressBook(tmp_path / "book")) == 3
    await saves[0]


async def test_the_address_book_tries_a_failed_write_again_at_the_next_save(tmp_path):
    path = tmp_path / "later" / "book"
    book = AddressBook(path)
    book.record(Ticket("0" * 64, ("192.0.2.1:1",)))
    await book.save()
    path.parent.mkdir()
    await book.save()
    assert len(AddressBook(path)) == 1
