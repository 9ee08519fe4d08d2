"""The Windows wheel of dist/, installed and run under Wine against a hub on Linux: ``make test-windows``."""

import json
import os
import random
import re
import signal
import subprocess
import sys
import zipfile
from contextlib import ExitStack
from itertools import count

import pytest

from broker import Client
from tests.cli.processes import COMMAND, Running, broker, environment, rows
from tests.install import wine
from tests.install.arm import PAIR
from tests.install.environments import ROOT

pytestmark = [pytest.mark.wine, pytest.mark.timeout(600)]

BROKER = "-m", "broker"
TEXT = "größer 漢字 \r\n \x1a"
"""What a code page or the text mode of a file would change."""
IMAGE = random.Random(1).randbytes(2_000_000)
UPDATE = IMAGE[:500_000] + b"changed" + IMAGE[500_000:]

SELLING = """
import sys
from broker import Client, keys

with Client("@hub.ticket", secret=keys.load_or_create("till.key")) as client, client.outbox("outbox.db") as outbox:
    for sale in range(int(sys.argv[1]), int(sys.argv[2])):
        outbox.add("sales.till", sale)
    print("{}", flush=True)
    sys.stdin.read()
"""
TILL = """
import json
from broker import Spoke, keys, run

def install(file):
    print(json.dumps(file._asdict()), flush=True)

async def main():
    app = Spoke("till", secret=keys.load_or_create("till.key"))
    async with app.running("@hub.ticket"), app.outbox("outbox.db"):
        await app.follow_file("files.image", "größe.bin", install=install)

run(main())
"""
HOLDING = """
import _winapi, sys

_winapi.CreateFile("image.bin", _winapi.GENERIC_READ, int(sys.argv[1]), 0, _winapi.OPEN_EXISTING, 0, 0)
print("{}", flush=True)
sys.stdin.read()
"""
SERVICE = """
import asyncio, sys, urllib.request
import broker

app = broker.Spoke("shop")

@app.operation("double")
def double(n: int) -> int:
    return 2 * n

def fetch(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
        return response.read()

async def main():
    async with broker.Hub(broker.HubConfig(open=True, http="127.0.0.1:0")) as hub, app.running(hub.ticket):
        await app.wait_connected()
        for address in hub.ticket, hub.url:
            async with broker.connect(address) as spoke, spoke.subscribe("news") as events:
                assert await spoke.call("double", {"n": 4}) == 8
                await events.settle()
                for number in range(1000):
                    last = await spoke.publish("news", [number, "x" * 1000])
                assert [(await anext(events)).detail[0] for _ in range(1000)] == list(range(1000))
                assert (await spoke.receipts("news", last, timeout=20)).complete
        assert b'operation="double"' in await asyncio.to_thread(fetch, f"http://{hub.http_address}/metrics")

if sys.argv[1] == "selector":
    asyncio.set_event_loop_policy(asyncio.WindowsSelectorEventLoopPolicy())
(broker.run if sys.argv[1] == "broker.run" else asyncio.run)(main())
"""


@pytest.fixture(scope="module")
def wheel():
    found = max(ROOT.glob("dist/*-win_amd64.whl"), key=os.path.getmtime, default=None)
    assert found is not None, "dist/ has no wheel for Windows; run make wheels first"
    return found


@pytest.fixture(scope="module")
def python(wheel, tmp_path_factory):
    folder = tmp_path_factory.mktemp("wine")
    wine.install_python(folder / "python")
    wine.install_packages(folder / "python", wheel)
    with wine.wine_python(folder) as command:
        yield command


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def run(python):
    """Return a function that runs Python under Wine to its end."""

    def run(*args, status=0, input=""):
        options = {"capture_output": True, "encoding": "utf-8", "timeout": 120, "env": environment()}
        done = subprocess.run([*python, *map(str, args)], input=input, **options)
        assert done.returncode == status, done.stderr
        assert status or "Traceback" not in done.stderr, done.stderr
        return done

    return run


@pytest.fixture
def start(python, tmp_path):
    """Return a function that starts Python under Wine, or another command."""
    errors = (tmp_path / f"{number}.log" for number in count())
    with ExitStack() as stack:
        yield lambda *args, command=python: stack.enter_context(Running(*args, command=command, errors=next(errors)))


def start_hub(start):
    options = "--open", "--json", "--http", "127.0.0.1:0", "--data", "hub", "--ticket-file", "hub.ticket"
    start("hub", *options, command=COMMAND).row()


def send(tmp_path, content, *options):
    (tmp_path / "sent.bin").write_bytes(content)
    done = broker("send", "@hub.ticket", "files.image", "sent.bin", *options)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_extension_needs_no_library_of_its_compiler(wheel):
    with zipfile.ZipFile(wheel) as archive:
        extension = archive.extract("broker/_gossip_ext.pyd")
    headers = subprocess.check_output([wine.mingw("objdump"), "-p", extension], text=True)
    libraries = re.findall(r"DLL Name: (\S+)", headers)
    assert "python3.dll" in libraries
    assert not [name for name in libraries if name.startswith("lib")]


def test_the_example_of_the_readme(run):
    example = re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1]
    assert run("-c", example).stdout == "{'log_level': 'debug'} complete\n"


def test_a_till_sends_its_backlog_and_installs_a_file(run, start, tmp_path):
    for first in 0, 100:
        selling = start("-c", SELLING, first, first + 100)
        selling.row()
        assert "is already open" in run("-c", SELLING, 0, 1, status=1).stderr
        selling.end(signal.SIGKILL)
    start_hub(start)
    send(tmp_path, IMAGE)
    till = start("-c", TILL)
    assert till.row()["size"] == len(IMAGE)
    send(tmp_path, UPDATE, "--receipts", 30)
    assert (tmp_path / "größe.bin").read_bytes() == UPDATE
    assert "another receiver" in run(*BROKER, "receive", "@hub.ticket", "files.image", "größe.bin", status=1).stderr
    sales = broker("sub", "@hub.ticket", "sales.*", "--carrier", "log", "--since", "start", "--count", 200)
    assert [row["detail"] for row in rows(sales.stdout)] == list(range(200))
    assert "the whole file is fetched" not in till.errors


@pytest.mark.parametrize("sharing", [3, 0], ids=["shared", "exclusive"])
def test_a_file_that_is_held_open_is_reported_and_replaced_later(run, start, tmp_path, sharing):
    start_hub(start)
    (image := tmp_path / "image.bin").write_bytes(IMAGE)
    send(tmp_path, UPDATE)
    holder = start("-c", HOLDING, sharing)
    holder.row()
    receive = *BROKER, "receive", "@hub.ticket", "files.image", "image.bin"
    assert "another program has it open" in run(*receive, status=1).stderr
    follower = start(*receive, "--follow")
    receipts = "receipts", "@hub.ticket", "files.image", "--key", "hub/admin.key"
    while "still trying" not in broker(*receipts).stdout:
        assert follower.process.poll() is None
    assert image.read_bytes() == IMAGE
    holder.end(signal.SIGKILL)
    assert follower.row()["changed"]
    assert image.read_bytes() == UPDATE


def test_only_its_owner_can_read_a_new_key(run, tmp_path):
    """Wine turns an access control list into the file's mode, and always gives the group what the user has."""
    run(*BROKER, "key", "new", "till.key")
    run("-c", "from broker import keys; keys.write_atomically('other', b'\\n')")
    assert (tmp_path / "till.key").stat().st_mode & 0o007 == 0
    assert (tmp_path / "other").stat().st_mode & 0o004
    assert (tmp_path / "other").read_bytes() == b"\n"
    assert "already exists" in run(*BROKER, "key", "new", "till.key", status=2).stderr


@pytest.mark.parametrize("loop", ["broker.run", "asyncio.run", "selector"])
def test_a_hub_serves_iroh_websocket_and_metrics(run, loop):
    run("-c", SERVICE, loop)


def test_spokes_gossip_with_a_hub_on_linux(run, start):
    ticket = start(PAIR, command=[sys.executable]).stdout.readline().decode().strip()
    assert json.loads(run(PAIR, ticket).stdout)["spokes"] == "AMD64"


def test_the_client_commands(run, start, tmp_path):
    start_hub(start)
    line = json.dumps(TEXT, ensure_ascii=False)
    (tmp_path / "lines").write_text(f"{line}\r\n", "utf-8-sig")
    run(*BROKER, "pub", "@hub.ticket", "news", line)
    run(*BROKER, "pub", "@hub.ticket", "news", "--file", "lines")
    run(*BROKER, "pub", "@hub.ticket", "news", "--file", "-", input=line)
    news = run(*BROKER, "sub", "@hub.ticket", "news", "--since", "start", "--count", 3)
    assert [row["detail"] for row in rows(news.stdout)] == [TEXT] * 3
    assert "news" in run(*BROKER, "ls", "@hub.ticket", "topics").stdout

    (tmp_path / "shop.py").write_text(SERVICE.partition("def fetch")[0])
    start(*BROKER, "serve", "@hub.ticket", "shop:app", "--json").row()
    assert run(*BROKER, "call", "@hub.ticket", "double", '{"n": 4}').stdout == "8\n"

    (tmp_path / "sent.bin").write_bytes(IMAGE)
    run(*BROKER, "send", "@hub.ticket", "files.image", "sent.bin")
    run(*BROKER, "receive", "@hub.ticket", "files.image", "image.bin")
    assert (tmp_path / "image.bin").read_bytes() == IMAGE
    assert (tmp_path / "image.bin").stat().st_mode & 0o004, "the file has kept the private ACL of its part"
    assert not list(tmp_path.glob(".*"))
    assert "receipts" in run(*BROKER, "--help").stdout


def test_the_hub_command_serves_a_client_on_linux(start):
    ready = start(*BROKER, "hub", "--open", "--json", "--http", "127.0.0.1:0").row()
    with Client(ready["ticket"]) as client:
        assert client.publish("news", 1).seq == 1


@pytest.mark.parametrize(
    "command",
    ["hub --data hub --http off", "receive @hub.ticket a a.bin --exec cmd", "lab up", "relay", "store a", "testbed a"],
)
def test_what_is_not_ported_says_so_in_one_line(run, command):
    [line] = run(*BROKER, *command.split(), status=2).stderr.splitlines()
    assert "not supported on Windows" in line
