"""Spokes and hubs from before host names work with tickets, messages and files that contain them."""

from __future__ import annotations

import socket
from dataclasses import replace

import orjson
import pytest

from broker.protocol.ticket import ClusterAddress, Ticket
from tests import releases
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release

READ_BOOK = """
import sys
from pathlib import Path
from broker.address_book import AddressBook
print(len(AddressBook(Path(sys.argv[1]))))
"""


@pytest.mark.parametrize("commit", releases.peers(releases.before("76e1512")))
def test_a_release_ignores_host_names(commit, tmp_path, dead_port):
    old = releases.environment(commit)
    with socket.socket(type=socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        bind, host = (f"{name}:{free.getsockname()[1]}" for name in ("127.0.0.1", "localhost"))
    with ProcessLauncher(tmp_path) as processes:

        def hub(name, *options, **env):
            program = processes.start(
                name, "hub", "--open", "--json", "--http", "off", "--data", tmp_path / name, *options, **env
            )
            until(lambda: program.rows() or not program.running, START_TIMEOUT)
            assert program.running, program.errors
            return program, Ticket.decode(program.rows()[0]["ticket"])

        def run(*args, **options):
            program = processes.start("user", *args, **options)
            assert program.status(START_TIMEOUT) == 0, program.errors
            return program.out.read_text().strip()

        _, ticket = hub("first", "--advertise", host, "--name", "first", "--bind", bind)
        invite = run("invite", ticket.encode(), "--key", tmp_path / "first/admin.key", "--scopes", "realm")
        assert Ticket.decode(invite).hosts == (host,)
        _, of_old_hub = hub("old", "--join", invite, **old)
        url = f"http://127.0.0.1:{dead_port('127.0.0.1', socket.SOCK_STREAM)}"
        cluster = ClusterAddress(ticket.node_id, (url,))  # which a release ignores too
        run("pub", replace(ticket, cluster=cluster).encode(), "news", '"crossed"', **old)
        alone = replace(of_old_hub, others=()).encode()
        assert "crossed" in run("sub", alone, "news", "--since", "start", "--count", "1")

        second = run("invite", ticket.encode(), "--key", tmp_path / "first/admin.key", "--scopes", "realm")
        last, ticket = hub("last", "--join", second, BROKER_STORE_ENGINE="memory")
        assert (host,) in {one.hosts for one in ticket.others}
        run("call", ticket.encode(), "hub.spokes", **old)

        state, book = tmp_path / "last/realm.json", tmp_path / "last/peers.json"
        until(lambda: book.exists() and orjson.loads(state.read_bytes())["names"], START_TIMEOUT)
        last.kill()
        assert host.encode() in state.read_bytes()
        assert host.encode() in book.read_bytes()
        assert run(book, script=("-c", READ_BOOK), **old) == "2"
        assert len(hub("last", **old)[1].others) == 2
