"""Programs and commands import only what they use, and loading pydantic late is safe."""

import asyncio
import subprocess
import sys

import pytest

from tests.rig import a_hub

PLAIN = """
import asyncio, contextlib, datetime, sys, broker
from broker.protocol.messages import AckMessage

async def main():
    received = asyncio.Queue()
    async with broker.connect(sys.argv[1]) as spoke, spoke.subscribe("news") as news:
        @spoke.on("news")
        async def on_news(event: broker.Event):
            received.put_nowait(event)

        await spoke.publish("news", datetime.timedelta(days=1))
        await spoke.flush()
        print((await anext(aiter(news))).detail, (await received.get()).detail, bool(await spoke.call("hub.spokes")))

asyncio.run(main())
with contextlib.suppress(broker.errors.FrameError):
    AckMessage.read({})
print(*{"pydantic", "importlib.metadata"} & sys.modules.keys())
"""

FIRST_USES = """
import atexit, dataclasses, os, signal, sys, threading, broker

@dataclasses.dataclass
class Order:
    id: int

def take(order: Order) -> None: ...
def read(): broker.Event("orders", {"id": 1}, {}).read(Order)
def offer(): broker.Spoke().operation(take)
def listen(): broker.Spoke().on("orders")(take)
"""

FORK = """
importing, forking = threading.Event(), threading.Event()

class Pause:
    def find_spec(self, name, path, target):
        if name == "pydantic.version":
            importing.set()
            forking.wait()

use = globals()[sys.argv[1]]
sys.meta_path.insert(0, Pause())
os.register_at_fork(before=forking.set)
threading.Thread(target=use).start()
assert importing.wait(20)
if os.fork() == 0:
    signal.alarm(20)
    read(), offer(), listen()
    os._exit(0)
print(os.wait()[1])
"""


def output_of(program, *args):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, *args]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout.split()


async def test_a_program_without_types_of_its_own_does_not_load_pydantic():
    async with a_hub() as hub:
        assert await asyncio.to_thread(output_of, PLAIN, hub.ticket) == ["P1D", "P1D", "True"]


@pytest.mark.slow
@pytest.mark.parametrize("use", ["read", "offer", "listen"])
def test_a_child_that_is_forked_while_a_thread_loads_pydantic_can_use_it(use):
    assert output_of(FIRST_USES + FORK, use) == ["0"]


@pytest.mark.slow
def test_the_first_type_can_be_used_at_exit():
    assert output_of(FIRST_USES + "atexit.register(lambda: (read(), offer(), listen(), print('done')))") == ["done"]


@pytest.mark.slow
async def test_a_client_command_loads_neither_other_commands_nor_the_config():
    program = "import sys, broker.cli; assert broker.cli.main() == 0; print(*sys.modules)"
    async with a_hub() as hub:
        loaded = await asyncio.to_thread(output_of, program, "pub", hub.ticket, "news", "1")
    assert {"broker.cli.pub", "broker.cli.lab", "broker.config"}.intersection(loaded) == {"broker.cli.pub"}
