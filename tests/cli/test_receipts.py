"""``broker pub --receipts`` and ``--no-gossip``."""

from __future__ import annotations

import pytest

from tests.cli.processes import TIMEOUT, broker, cli, environment, eventually, rows
from tests.cli.rig import on_terminal

pytestmark = pytest.mark.slow


@pytest.fixture
def ticket(start):
    return start("hub", "--open", "--http", "off", "--json").row()["ticket"]


def topics(ticket):
    return rows(cli("ls", ticket, "topics", "--json").stdout)


def test_the_exit_status_says_whether_all_subscribers_have_every_event(start, ticket):
    nobody = cli("pub", ticket, "other", "1", "--receipts", 0.1)
    assert (nobody.returncode, rows(nobody.stdout)[-1]["counts"]) == (1, {})

    subscriber = start("sub", ticket, "config", "--count", 3, "--json", "--spoke-name", "lima")
    eventually(lambda: any(row["topic"] == "config" for row in topics(ticket)))
    done = broker("pub", ticket, "config", "--file", "-", "--receipts", TIMEOUT, input="1\n2\n3\n")
    published, receipts = rows(done.stdout)
    assert (done.returncode, published["count"], receipts["complete"]) == (0, 3, True)
    assert receipts["counts"] == {"received": 1}
    assert subscriber.end() == 0

    done = cli("pub", ticket, "config", "4", "--receipts", 0.1)
    (missing,) = rows(done.stdout)[-1]["missing"]
    assert (done.returncode, missing["name"], missing["status"]) == (1, "lima", "offline")
    status, shown = on_terminal("pub", ticket, "config", "5", "--receipts", 0, env=environment())
    assert status == 1
    assert "received by 0 of 1 subscribers" in shown
    assert "offline" in shown
    done = cli("pub", ticket, "config", "6", "--receipts", 0, "--max-offline", 0)
    assert rows(done.stdout)[-1]["missing"] == []
    assert rows(done.stdout)[-1]["left_out"] == {"offline": 1}


def test_receipts_are_asked_for_later(ticket, tmp_path):
    done = cli("receipts", ticket, "firmware")
    assert (done.returncode, rows(done.stdout)[0]["newest"]) == (1, None)
    (tmp_path / "v1").write_bytes(bytes(50_000))
    (sent,) = rows(cli("send", ticket, "firmware", tmp_path / "v1").stdout)
    assert cli("receive", ticket, "firmware", tmp_path / "copy").returncode == 0
    done = cli("receipts", ticket, "firmware", "--wait", TIMEOUT)
    (found,) = rows(done.stdout)
    assert (done.returncode, found["newest"]["sha256"]) == (0, sent["sha256"])
    assert [one["name"] for one in found["received"]] == ["broker receive"]
    cli("send", ticket, "firmware", tmp_path / "v1")
    status, shown = on_terminal("receipts", ticket, "firmware", env=environment())
    assert status == 1
    assert "firmware: 50,000 bytes" in shown
    assert "left out 1 without a key" in shown


@pytest.mark.parametrize(
    "arguments",
    [
        ("pub", "t", "1", "--receipts", 1, "--carrier", "datagram"),
        ("pub", "t", "1", "--max-offline", 1),
        ("pub", "t", "1", "--no-gossip", "--carrier", "gossip"),
        ("sub", "t", "--no-gossip", "--carrier", "gossip"),
    ],
)
def test_options_that_exclude_each_other(ticket, arguments):
    done = cli(arguments[0], ticket, *arguments[1:])
    assert (done.returncode, done.stdout) == (2, "")
    assert next(word for word in map(str, arguments) if word.startswith("--")) in done.stderr


def test_no_gossip_keeps_a_subscriber_out_of_the_swarm(start, ticket):
    start("sub", ticket, "news", "--no-gossip")
    eventually(lambda: topics(ticket))
    start("sub", ticket, "news", "--carrier", "gossip")
    eventually(lambda: topics(ticket)[0]["by_gossip"])
    assert cli("pub", ticket, "news", "1", "--receipts", TIMEOUT, "--no-gossip").returncode == 0
    (topic,) = topics(ticket)
    assert (topic["subscribers"], topic["by_gossip"]) == (2, 1)
    assert sorted(row["carrier"] for row in rows(cli("ls", ticket, "spokes", "--json").stdout)) == [
        "gossip",
        "stream",
    ]
