"""``broker ticket``, and the flags that put addresses into tickets or take ``NODE_ID@HOST:PORT``."""

from __future__ import annotations

import json

import pytest

from broker import _gossip_ext as ext
from broker import keys
from broker.cli.app import main
from broker.protocol.ticket import Ticket
from tests.cli.processes import cli

NODE, OTHER = ext.node_id(bytes(32)), ext.node_id(bytes(range(32)))


@pytest.fixture
def run(capfd):
    def run(*args):
        return main(args), *capfd.readouterr()

    return run


def test_new_makes_what_show_prints(run):
    _, made, _ = run(
        "ticket", "new", NODE, "--addr", "[::1]:1", "--addr", "a.example:2", "--relay", "https://R.example/"
    )
    assert json.loads(run("ticket", "show", made, "--json")[1]) == {
        "node_id": NODE,
        "addrs": ["[::1]:1"],
        "hosts": ["a.example:2"],
        "relays": ["https://r.example"],
        "others": [],
        "gossip_message_bytes": 32_768,
        "has_secret": False,
    }


@pytest.mark.parametrize("format", [(), ("--json",)])
def test_the_secret_is_shown_only_on_request(run, tmp_path, format):
    ticket = Ticket(NODE, ("192.0.2.1:1",), secret="hush", others=(Ticket(OTHER, hosts=("b.example:2",)),))
    (file := tmp_path / "invite").write_text(ticket.encode())
    status, shown, _ = run("ticket", "show", f"@{file}", *format)
    assert (status, "hush" in shown) == (0, False)
    assert all(part in shown for part in (NODE, "192.0.2.1:1", OTHER, "b.example:2"))
    assert "hush" in run("ticket", "show", f"@{file}", "--secret", *format)[1]


@pytest.mark.parametrize(
    ("args", "problem"),
    [
        (("ticket", "new", NODE), "give --addr"),
        (("ticket", "new", NODE[1:], "--addr", "a:1"), "63 characters"),
        (("ticket", "new", "02" + "0" * 62, "--addr", "a:1"), "not a valid public key"),
        (("ticket", "new", NODE, "--addr", "a"), "is not HOST:PORT"),
        (("ticket", "show", "hub1abc"), "cut off or mistyped"),
        (("call", f"02{'0' * 62}@127.0.0.1:9", "a"), "not a valid public key"),
        (("sub", "@none", "a", "--metered", "--carrier", "gossip"), "--metered and --carrier gossip"),
        (("ticket", "show", "@127.0.0.1:9"), "needs a NodeId before the @"),
        (("serve", "--listen", "--exec", "a=cat", "--bind", "nowhere"), "--bind: "),
        (("serve", "--listen", "--exec", "a=cat", "--advertise", "0.0.0.0:1"), "--advertise: "),
        (("serve", "--listen", "--exec", "a=cat", "--allow-hub", "me"), "--allow-hub: "),
    ],
)
def test_a_mistake_is_a_usage_error(args, problem):
    done = cli(*args)
    assert (done.returncode, problem in " ".join(done.stderr.split())) == (2, True), done.stderr


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_commands_take_the_short_form(start, tmp_path):
    hub_id = ext.node_id(keys.create(tmp_path / "hub.key"))
    both = ("--bind", "127.0.0.1:0", "--bind", "[::1]:0")
    device = start("serve", "--listen", "--json", *both, "--allow-hub", hub_id, "--exec", "dialled=cat")
    ticket = Ticket.decode(device.row()["ticket"])
    hub = start(
        *("hub", "--open", "--http", "off", "--json", "--key", tmp_path / "hub.key", *both),
        *("--dial", f"{ticket.node_id}@{ticket.addrs[1]}"),
    )
    v4, v6 = (f"{hub_id}@{address}" for address in Ticket.decode(hub.row()["ticket"]).addrs)
    service = start("serve", v6, "--json", "--metered", "--exec", "dialling=cat")
    assert (device.row()["event"], service.row()["event"]) == ("ready", "ready")
    for operation in ("dialled", "dialling"):
        assert cli("call", v4, operation, "7", "--metered").stdout.strip() == "7"


@pytest.mark.slow
def test_each_bind_flag_must_be_usable():
    done = cli("hub", "--http", "off", "--bind", "[2001:db8::1]:0", "--bind", "127.0.0.1:0")
    assert (done.returncode, "cannot bind [2001:db8::1]:" in done.stderr) == (3, True), done.stderr
