"""The code blocks and examples of the last release's docs still run with the current package.

test_kiosks.py also runs the firmware guide's updater. examples/service needs its image, and examples/go is no Python.
"""

import re
import sys
import tempfile
from pathlib import Path

import pytest

from tests.compatibility.names import changes_since
from tests.docs.runner import run
from tests.ports import free_port
from tests.releases import LAST, ROOT, extract

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(300)]

FULL_BY_DEFAULT = 'set `access.default = ["full"]`', "```bash\n", "```bash\nexport BROKER_ACCESS_DEFAULT=full\n"
FIRST_HUB = "broker hub --open --http off --data first"
REDIS = """redis-server --port 0 --unixsocket 2.sock --appendonly yes --appendfsync always --appenddirname 2 >2.log &
export BROKER_STORE_ENGINE=unix://$PWD/2.sock
"""
CHANGED = [
    ("docs/operate/cluster.md", *FULL_BY_DEFAULT),
    ("docs/operate/cluster.md", "`--join` needs the same Redis", FIRST_HUB, REDIS + FIRST_HUB),
    ("docs/operate/hub.md", *FULL_BY_DEFAULT),
    ("docs/operate/security.md", *FULL_BY_DEFAULT),
    ("docs/programs/http.md", *FULL_BY_DEFAULT),
    ("docs/programs/testing.md", 'Add `consume = ["GROUP"]`', '"worker": {', '"worker": {"consume": ["billing"], '),
]
"""The pages that an upgrade step changes. Each has words of that step in the changelog, and the step as a text to
replace and its replacement."""

FLEET_GUIDE = "docs/uses/fleet.md"
PREVIOUS_PAGES = {"docs/uses/firmware.md": FLEET_GUIDE, "docs/operate/growing.md": FLEET_GUIDE}
"""Pages that continue in the directory of another."""

PREAMBLE = """
export PYTHONUNBUFFERED=1
shows() { until grep -qs "$1" out; do sleep 0.1; done; }
hub() { exec broker hub --open --http off --ticket-file hub.ticket "$@"; }
"""
HUB = "hub &\nuntil test -s hub.ticket; do sleep 0.1; done\n"
SHOP = """
export BROKER_TICKET=@hub.ticket PROMETHEUS_MULTIPROC_DIR=$PWD/metrics
mkdir metrics
python worker.py 127.0.0.1:0 > out &
{server} &
until curl -fs http://127.0.0.1:$PORT/orders --json '{{"id": "a1", "sku": "apple", "quantity": 3}}'; do sleep 0.1; done
until curl -s http://127.0.0.1:$PORT/orders/a1 | grep fulfilled; do sleep 0.1; done
"""
EXAMPLES = {
    "01_first_message.py": "python $EXAMPLE > out\ngrep 'Hello, Ada' out",
    "02_service.py": HUB + "python $EXAMPLE @hub.ticket > out\ngrep 'took 3, 2 left' out",
    "03_progress.py": HUB + "python $EXAMPLE @hub.ticket > out\ngrep 100% out",
    "04_dashboard.py": HUB + "python $EXAMPLE @hub.ticket > out &\nshows 'kitchen.*complete'",
    "05_restart.py": f"""{HUB}
        broker pub @hub.ticket orders.created 1
        python $EXAMPLE @hub.ticket positions.json > out &
        shows 'orders.created 1'
        until test -s positions.json; do sleep 0.1; done""",
    "06_roll_call.py": HUB + "python $EXAMPLE @hub.ticket > out\ngrep 'osaka: no answer' out",
    "07_web_back_end.py": """
        python $EXAMPLE $PORT &
        until test -s hub.ticket; do sleep 0.1; done
        broker serve @hub.ticket --exec 'count=wc -w' &
        until curl -s -d '"two words"' http://127.0.0.1:$PORT/count | grep '"words": 2'; do sleep 0.1; done""",
    "08_behind_nat.py": """
        broker relay --open --bind 127.0.0.1:$PORT --http off &
        hub --relay http://127.0.0.1:$PORT &
        until test -s hub.ticket; do sleep 0.1; done
        python $EXAMPLE @hub.ticket camera &
        until broker ls @hub.ticket operations | grep camera.look; do sleep 0.1; done
        python $EXAMPLE @hub.ticket > out
        grep 'directly: a cat' out""",
    "09_worker.py": f"""{HUB}
        broker pub @hub.ticket jobs.resize '{{"picture": "cat.png", "seconds": 0}}'
        python $EXAMPLE @hub.ticket > out &
        shows 'done cat.png'""",
    "10_last_will.py": f"""{HUB}
        python $EXAMPLE @hub.ticket > out &
        python $EXAMPLE @hub.ticket cellar & sensor=$!
        shows 'cellar: .* degrees'
        kill -9 $sensor
        shows 'cellar: no signal'""",
    "11_fleet_config.py": HUB + "python $EXAMPLE @hub.ticket > out\ngrep '3 of 3 received it' out",
    "12_closed_fleet.py": "python $EXAMPLE > out\ngrep 'lima runs version 2' out",
    "mqtt_gateway.py": f"""{HUB}
        /usr/sbin/mosquitto -p $PORT &
        broker key new gateway.key
        MQTT_PORT=$PORT broker serve @hub.ticket mqtt_gateway:app --key gateway.key &
        broker pub @hub.ticket prices.coffee 199
        mosquitto_sub -h 127.0.0.1 -p $PORT -t prices/coffee -C 1 | grep 199""",
    "web/worker.py": HUB + "BROKER_TICKET=@hub.ticket python $EXAMPLE 127.0.0.1:$PORT &\n"
    "until curl -fs http://127.0.0.1:$PORT/readyz; do sleep 0.1; done",
    "web/fastapi_shop.py": HUB + SHOP.format(server="uvicorn fastapi_shop:api --port $PORT"),
    "web/django_shop.py": HUB + SHOP.format(server="gunicorn django_shop:application --preload -b 127.0.0.1:$PORT"),
}
"""Commands that run each example, and wait for a part of its output. The examples' own have fixed ports."""


def released_pages():
    with tempfile.TemporaryDirectory() as directory:
        extract(LAST, root := Path(directory), "README.md", "docs")
        pages = [one for one in sorted(root.rglob("*.md")) if one.parent.name not in ("decisions", "internals")]
        runnable = [one for one in pages if re.search(r"^ *```(bash|python)$", one.read_text(), re.M)]
        return [one.relative_to(root).as_posix() for one in runnable]


PAGES = released_pages()


@pytest.fixture
def release(tmp_path):
    extract(LAST, tmp_path / "release", "README.md", "CHANGELOG.md", "Makefile", "docs", "examples")
    return tmp_path / "release"


@pytest.mark.parametrize("name", PAGES)
def test_page(name, release, tmp_path, monkeypatch):
    (folder := tmp_path / "reader").mkdir()
    (folder / ".venv").symlink_to(sys.prefix)  # the tutorial starts in a checkout, and moves to a temporary directory
    monkeypatch.setenv("TMPDIR", str(folder))
    text = "".join((release / page).read_text() for page in (PREVIOUS_PAGES.get(name), name) if page)
    for page, _, old, new in CHANGED:
        text = text.replace(old, new, 1) if page == name else text
    run(name, text, folder, makefile=(release / "Makefile").read_text())


@pytest.mark.parametrize("name", EXAMPLES)
def test_example(name, release):
    path = release / "examples" / name
    commands = f"EXAMPLE={path.name} PORT={free_port()}{PREAMBLE}{EXAMPLES[name]}"
    run(name, f"\n```bash\n{commands}\n```", path.parent, timeout=120)


def test_no_example_is_left_out(release):
    paths = (one for pattern in ("*.py", "web/*.py") for one in (release / "examples").glob(pattern))
    assert {one.relative_to(release / "examples").as_posix() for one in paths} == set(EXAMPLES)


def test_each_exception_has_its_upgrade_step(release):
    changes = changes_since(release, ROOT)
    for name, step, *_ in CHANGED:
        assert (release / name).exists(), "the exceptions of an earlier release must go"
        assert step, name
        assert step in changes, name
