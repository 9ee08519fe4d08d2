"""Counts the lines that a hub executes for one device, in a small fleet and in a large one."""

import asyncio
import sys
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from itertools import count

from tests.rig import until
from tests.transport.websocket.rig import dial, receive, send

KIOSK = {"subscribe": ["fleet.config", "config.{name}"], "publish": ["sales.{name}"], "offer": ["status"]}
SMALL, LARGE, TRIES = 20, 200, 5
CONFIG = {
    "open": False,
    "http": "127.0.0.1:0",
    "access": {"scopes": {"kiosk": KIOSK}},
    "metrics": {"topic_labels": SMALL // 2},  # a topic past this limit costs more, so both fleets have reached it
}


class Fleet:
    """WebSocket devices at the first of some hubs."""

    def __init__(self, *hubs):
        self.hub, self._hubs, self._numbers = hubs[0], hubs, count()
        self._invite, _ = self.hub.router.admission.create_invite(("kiosk",), 3_600, 1_000)
        self.clients, self.node_ids = {}, {}

    async def enrol(self):
        await self.connect(number := next(self._numbers))
        await send(self.clients[number], f"sales.k{number}", 1)
        await until(lambda: all(hub.router.admission.holder_of(f"k{number}") for hub in self._hubs))
        return number

    async def connect(self, number):
        client = self.clients[number] = await dial(self.hub, max_queue=None)
        registration = {
            "name": f"k{number}",
            "operations": [{"id": "status", "kind": "query"}],
            "capabilities": ["topic.begin", "reports/1"],
            "invite": self._invite,
            "login": {"token": f"tok_{number:064x}"},
        }
        await send(client, "hub.register", registration)
        self.node_ids[number] = (await receive(client, "hub.welcome"))["id"]
        await receive(client, "hub.register")
        for options in {}, {"since": "last", "ordered": True}, {"since": {}, "ordered": True, "again": True}:
            await send(client, "__subscribe", {"topics": ["fleet.config"], "tag": "a", **options})
            await receive(client, "topic.begin")

    async def cut(self, *numbers):
        for number in numbers:
            self.clients.pop(number).transport.abort()
        await until(lambda: all(self.node_ids[one] not in self.hub.router.sessions.by_node for one in numbers))

    async def settle(self):
        """Wait until the changes so far are stored, and every hub has read them."""
        stored = asyncio.Event()
        self.hub.router.store.when_stored(stored.set)
        await stored.wait()
        await until(lambda: len({hub.router.store.head for hub in self._hubs}) == 1)

    async def grow(self, size):
        while (lacking := size - len(self.node_ids)) > 0:
            await asyncio.gather(*(self.enrol() for _ in range(min(lacking, 20))))


@asynccontextmanager
async def a_fleet(*hubs):
    hubs[0].router.topics.get_or_open("fleet.config")
    fleet = Fleet(*hubs)
    try:
        yield fleet
    finally:
        await fleet.cut(*fleet.clients)


def is_counted(frame):
    """Return whether a frame is the hub's own work, other than its periodic work, which depends on the real time."""
    if not frame.f_globals.get("__name__", "").startswith(("broker.hub", "broker.protocol")):
        return False
    while frame and frame.f_code.co_name not in ("tick", "_on_alarm"):
        frame = frame.f_back
    return frame is None


async def lines_of_each_step(fleet):
    """Return, for each step and each try of it, the executed lines by function."""
    tries = defaultdict(list)

    async def measure(step, work):
        tries[step].append(lines := Counter())

        def on_line(frame, _event, _argument):
            lines[frame.f_code.co_qualname] += 1
            return on_line

        sys.settrace(lambda frame, *_: on_line if is_counted(frame) else None)
        try:
            result = await work
            await fleet.settle()  # or the work for a step's commit would count for whichever step runs then
            return result
        finally:
            sys.settrace(None)

    async def rename(number):
        fleet.hub.router.admission.assign(f"renamed{number}", fleet.node_ids[number])

    await fleet.cut(*list(fleet.clients)[::2])  # these leave reservations
    await fleet.settle()
    for _ in range(TRIES):
        number = await measure("enrol", fleet.enrol())
        await measure("disconnect", fleet.cut(number))
        await measure("reconnect", fleet.connect(number))
        await measure("change permissions", rename(number))
    return tries


async def check_that_no_step_visits_the_fleet(*hubs):
    async with a_fleet(*hubs) as fleet:
        await fleet.grow(SMALL)
        small = await lines_of_each_step(fleet)
        await fleet.grow(LARGE)
        large = await lines_of_each_step(fleet)
    assert all(lines.total() > 100 for tries in large.values() for lines in tries)
    # The number of commits varies, so the best try in the large fleet is compared with the worst in the small one.
    growth = {
        (step, function): min(one[function] for one in tries) - max(one[function] for one in small[step])
        for step, tries in large.items()
        for function in tries[0]
    }
    assert {place: lines for place, lines in growth.items() if lines > (LARGE - SMALL) / 3} == {}
