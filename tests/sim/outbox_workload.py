"""The applications of the simulated runs that test outboxes: devices on slow lines, and a worker.

A device adds events to its outbox, publishes others beside it, and confirms its alarms. ``until_acked`` makes the topic
``jobs`` wait while the worker is away, and the hub may refuse ``audit`` for a time. outbox_checker.py states what must
hold for their order. An alarm must be acknowledged within `ALARM_TIMEOUT`, unless a fault is in its way.
"""

import tempfile
from contextlib import contextmanager
from pathlib import Path

from broker.config import AccessConfig, ScopeConfig
from broker.errors import CallTimeout
from broker.protocol.codec import decode
from broker.spoke.component import Component
from tests.sim.device import Device
from tests.sim.groups import GroupWorkload
from tests.sim.loop import run_now
from tests.sim.outbox_checker import OutboxChecker, Source
from tests.sim.world import Failure

__all__ = ["OutboxWorkload"]

GROUPS = {"workers": (("jobs",), False)}
REFUSABLE = "audit"
ALWAYS_ALLOWED = ("jobs", "alarms", "sales", "shifts", "readings", "status.>")
KEY_CHOICES = ((None,), (None, "x", "y"), tuple(f"order-{number}" for number in range(60)))
"""The ordering keys of a run: none, a few that soon make every topic wait behind one, or many that are rare."""
ALARM_TIMEOUT = 10.0
"""The default timeout of `Client.publish`."""
RAM_DISK = Path("/dev/shm")


class OutboxWorkload(GroupWorkload):
    """Runs the applications of one simulated run, and reports what they and the hub do to its `OutboxChecker`."""

    def __init__(self, run):
        super().__init__(run)
        self._count = run.checker.count
        self.checker = OutboxChecker(self._count)
        self._keys = run.world.rng("keys").choice(KEY_CHOICES)
        self._devices = {}
        """The newest process of each host that has an outbox."""
        self._refusals = 0
        """The number of `refuse` actions that are in force."""
        self._disturbed_at = {}
        """When each host's connection was last seen to be silent or broken."""
        self._outages_at_connect = {}

    @contextmanager
    def running(self):
        """Provide a directory for the outboxes, and seeded epochs."""
        self._epochs = self._run.world.rng("epochs")
        with tempfile.TemporaryDirectory(dir=RAM_DISK if RAM_DISK.is_dir() else None) as directory:
            self._directory = Path(directory)
            try:
                yield
            finally:
                for device in self._devices.values():
                    device.kill()

    # -- the hub

    def hub_started(self, hub):
        super().hub_started(hub)
        hub.disk.on_commit = self._on_commit
        hosts = self._run.names
        hub.watch_publishers(
            on_waiting=lambda node_id, topic: self.checker.on_made_wait(hosts[node_id], topic),
            on_refused=lambda node_id, topic: self.checker.on_refused(hosts[node_id], topic),
        )
        self._apply_refusals()

    def _on_commit(self, runs):
        events = sorted((offset, frame) for run in runs for offset, frame in zip(run.offsets, run.frames, strict=True))
        for topic, detail, _ in (decode(frame) for _, frame in events):
            if not topic.startswith("hub."):
                self.checker.on_stored(topic, detail[0])

    def refuse(self, seconds):
        """Take the permission to publish `REFUSABLE` from all spokes for a time."""

        def change(by):
            self._refusals += by
            self._apply_refusals()

        change(1)
        self._run.world.after(seconds, lambda: change(-1))

    def _apply_refusals(self):
        scope = ScopeConfig(subscribe=(">",), consume=("*",), publish=ALWAYS_ALLOWED if self._refusals else (">",))
        nodes = dict.fromkeys(self._run.names, ("fleet",))
        if (hub := self._run.hubs["h1"]).alive:
            hub.reload_access(AccessConfig(scopes={"fleet": scope}).model_copy(update={"nodes": nodes}))

    # -- the devices

    def spoke_started(self, spoke):
        if not spoke.spec.has_outbox:
            self._join_groups(spoke, GROUPS, self._run.world.rng("groups", spoke.name))
            return
        if (before := self._devices.get(spoke.host)) is not None:
            before.kill()
        device = self._devices[spoke.host] = Device(spoke, self._directory / spoke.host, self._epochs)
        self._count("restarts with a backlog", device.outbox.backlog().events > 0)
        watcher = Component()
        watcher.on_hub_connected = lambda _hub: self._on_connected(spoke)
        spoke.add_component(watcher)

    def add(self, spoke, topics, count, size):
        """Add events to the outbox, each on one of ``topics``."""
        rng = self._run.world.rng("add", spoke.name, self._run.world.now, topics)
        for topic in rng.choices(topics, k=count):
            key = rng.choice(self._keys)
            number = self.checker.on_added(Source("outbox", spoke.host), topic, key)
            self._devices[spoke.host].add(topic, [number, "x" * size], key)

    def publish(self, spoke, topics):
        """Publish one event on each of ``topics``, beside the outbox."""
        for topic in topics:
            run_now(self._publish(spoke, topic))

    def _publish(self, spoke, topic, confirmation=None):
        number = self.checker.on_added(Source("publisher", spoke.host, spoke.name), topic)
        return spoke.publisher.publish(topic, [number], timeout=None, confirmation=confirmation)

    async def raise_alarm(self, spoke):
        world, connection = self._run.world, spoke.link.connection
        began = world.now
        is_connected = spoke.link.up and not connection.stalled
        backlog = self._devices[spoke.host].outbox.backlog().events
        confirmation = spoke.loop.create_future()
        _, seq = await self._publish(spoke, "alarms", confirmation)
        try:
            await spoke.publisher.confirm("alarms", seq, confirmation, ALARM_TIMEOUT)
        except CallTimeout:
            is_disturbed = connection is None or connection.ended or self._disturbed_at.get(spoke.host, 0.0) >= began
            if is_connected and not is_disturbed and not self._run.scenario.hub_spec.disk.fails:
                message = f"{spoke.name} has no acknowledgement after {ALARM_TIMEOUT:g} s, beside {backlog} events"
                raise Failure(f"late alarm: {message} in its outbox") from None
        else:
            self._count("alarms confirmed beside a backlog", self._devices[spoke.host].outbox.backlog().events > 20)

    def silence_at_connect(self, host, delay, seconds):
        """Let a host's line fall silent ``delay`` seconds after its next registration."""
        self._outages_at_connect[host] = delay, seconds

    def _on_connected(self, spoke):
        if (outage := self._outages_at_connect.pop(spoke.host, None)) is not None:
            delay, seconds = outage
            self._run.world.after(delay, lambda: self._run.do_outage(spoke.host, seconds))

    # -- the worker

    def _is_poison(self, event):
        return False

    # -- checks

    def check(self):
        super().check()
        for host, device in self._devices.items():
            device.check()
            spoke, connection = device.spoke, device.link.connection
            if not (spoke.alive and spoke.link.up) or connection.stalled or connection.ended:
                self._disturbed_at[host] = self._run.world.now
            elif not connection.busy and not self._run.hubs["h1"].router.store.waiting_bytes:
                self._end_excuses(spoke)

    def _end_excuses(self, spoke):
        # The hub may have stored a topic's last event, and be about to acknowledge it.
        topics = self._run.hubs["h1"].router.topics.by_name
        unsettled = {name for name, state in topics.items() if state.unacked}
        self.checker.on_idle(spoke.host, spoke.name, unsettled | ({REFUSABLE} if self._refusals else set()))

    @property
    def busy(self):
        backlogs = ((one.spoke.name, one.outbox.backlog().events) for one in self._devices.values())
        sending = (f"the outbox of {name} has {left} events" for name, left in backlogs if left)
        return super().busy or next(sending, None)

    def check_final(self):
        self.checker.check_stored({one.spoke.name for one in self._devices.values()})
