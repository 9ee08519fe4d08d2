"""Files that are given by mistake: a huge one, and a ticket file without its ``@``."""

import subprocess

import pytest

from broker import _gossip_ext as ext
from broker.protocol.ticket import Ticket
from tests.cli.processes import COMMAND, broker, environment

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "words",
    ['call "$TICKET" echo @huge', 'call "$TICKET" echo - <huge', "check huge", 'ls "$TICKET" --relay-ca huge'],
)
def test_a_huge_file_is_refused_by_its_size(words, tmp_path, dead_address):
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(2**31)
    done = subprocess.run(
        ["bash", "-c", f'ulimit -d 524288; exec "$@" {words}', "bash", *COMMAND],
        cwd=tmp_path,
        env=environment(TICKET=Ticket(ext.node_id(ext.generate_secret()), (dead_address,)).encode()),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode > 0
    assert "larger than 128 MiB" in done.stderr


@pytest.mark.parametrize("words", [("ls",), ("sub", "--key", "me.key"), ("hub", "--http", "off", "--join")])
def test_a_ticket_file_without_its_at_sign_is_pointed_out(words, tmp_path):
    (tmp_path / "hub.ticket").write_text("any text")
    if "--key" in words:
        assert broker("key", "new", "me.key", cwd=tmp_path).returncode == 0
    done = broker(*words, "hub.ticket", *(["news"] if "sub" in words else []), cwd=tmp_path)
    assert done.returncode > 0
    assert "write @hub.ticket" in done.stderr
