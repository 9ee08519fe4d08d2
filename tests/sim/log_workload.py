"""The applications of the simulated runs that test the log: publishers, consumer groups, readers and kiosks.

Publishers send keyed events over dozens of topics, and never flush. Retention trims ``t.logs.*``, protects ``t.jobs.*``
with ``until_acked``, and leaves the other topics alone. log_checker.py states what must hold.
"""

from collections import deque

from tests.sim.groups import GroupWorkload
from tests.sim.log_checker import Consumer, LogChecker
from tests.sim.log_reader import LogReader
from tests.sim.loop import run_now
from tests.sim.scenario import SubSpec
from tests.sim.spoke import RETRY_DELAY
from tests.sim.witnesses import WATCH_INTERVAL
from tests.sim.world import Failure

__all__ = ["LogWorkload"]

TOPICS = tuple(f"{prefix}.{number}" for number in range(12) for prefix in ("t.logs", "t.jobs", "u"))
KEYS = ("x", "x", "y", "z", None)
PROTECTED = "t.jobs.>"
GROUPS = {"shared": ((">",), False), "ledger": (("t.>",), True)}
"""The consumer groups of every run, each with its patterns and its ``in_order`` option."""
READERS = {"s2": (">",), "s3": ("t.logs.*", "u.*")}
"""The hosts that read the log, with their patterns."""
POISON_INTERVAL = 61
"""The handlers always fail for one in so many events."""


class LogWorkload(GroupWorkload):
    """Runs the applications of one simulated run, and reports what they do to its `LogChecker`."""

    def __init__(self, run):
        super().__init__(run)
        self._count = run.checker.count
        # While an until_acked topic makes a publisher wait, its events with other keys may pass.
        protects = dict(run.scenario.hub_spec.disk.retention)[PROTECTED] is not True
        groups = {
            name: Consumer(name, patterns, across_keys=in_order and not protects)
            for name, (patterns, in_order) in GROUPS.items()
        }
        self.checker = LogChecker(self._count, groups, PROTECTED if protects else None, self._involved)
        self._readers = {
            host: LogReader(
                self.checker,
                self._count,
                Consumer(f"the log reader {host}", patterns, across_keys=not protects),
                run.world.rng("window", host).choice((2_000, None)),
            )
            for host, patterns in READERS.items()
            if host in run.specs
        }
        self._replays, self._kiosks = [], []
        self._unpublished = {}
        """By publisher process, the topics and keys of the events that wait for room in its send buffer."""
        self._watch_connections()

    def hub_started(self, hub):
        super().hub_started(hub)
        self._count("hub starts")
        self.checker.witnesses.on_hub_started(hub)

    def spoke_started(self, spoke):
        self._join_groups(spoke, GROUPS, self._run.world.rng("groups", spoke.name))
        if spoke.host in self._readers:
            self._readers[spoke.host].start(spoke)

    # -- publishers

    @property
    def has_groups(self):
        """Whether the hub has confirmed all groups. Nothing is published before, so they are owed every event."""
        return len({one.group for _, one in self._members if one.member.status is not None}) == len(GROUPS)

    def publish(self, spoke, count, topics):
        if not self.has_groups:
            return
        rng = self._run.world.rng("keyed", spoke.name, self._run.world.now)
        self._count("publisher processes", spoke not in self._unpublished)
        queue = self._unpublished.setdefault(spoke, deque())
        was_waiting = bool(queue)
        queue.extend((rng.choice(TOPICS[:topics]), rng.choice(KEYS)) for _ in range(count))
        if not was_waiting:
            spoke.run(self._publish_queued, spoke)

    def _publish_queued(self, spoke):
        """Publish as one task would, which waits whenever the buffer of its next topic is full."""
        queue = self._unpublished[spoke]
        while queue and spoke.has_room(queue[0][0]):
            topic, key = queue.popleft()
            number = self.checker.on_publish(spoke.name, topic, key)
            run_now(spoke.publisher.publish(topic, number, timeout=None, extra_meta=key and {"key": key}))
            self._count("published while disconnected", not spoke.link.up)
        if queue:
            spoke.later(RETRY_DELAY, lambda: self._publish_queued(spoke))

    # -- consumer groups

    def _is_poison(self, event):
        return event.detail % POISON_INTERVAL == POISON_INTERVAL - 1

    def _on_job_start(self, spoke, one, job):
        self.checker.on_started(self.checker.groups[one.group], job.event.type, job.event.detail)
        if not self.checker.restores:  # these checks know events by their topic index, which a restore uses again
            super()._on_job_start(spoke, one, job)

    def _on_job_handled(self, one, job):
        self.checker.groups[one.group].finished.add(job.event.detail)

    # -- ordinary subscriptions

    def replay(self, spoke):
        """Replay all topics. Order is owed only until the next restore, and only for events that are stored already,
        since later ones may come live. It is not for those behind a gap in their sequence, which wait until the loss is
        confirmed (docs/reference/guarantees.md)."""
        consumer = Consumer(f"the replay {spoke.name}", (">",), is_replay=True)
        history, restores = self.checker.stored_without_gaps(), self.checker.restores

        def on_read(event):
            consumer.finished.add(event.detail)
            if event.detail in history and restores == self.checker.restores:
                self.checker.on_started(consumer, event.topic, event.detail)
                self._count("events replayed")

        spoke.on_read = on_read
        spoke.subscribe(SubSpec(patterns=consumer.patterns, since="start"))
        self._replays.append((spoke, consumer, spoke.subs[-1]))

    def boot_kiosk(self, spoke):
        """Subscribe to the last values of the topics that retention leaves alone."""
        revealed = self.checker.witnesses.revealed
        self._count("kiosks after a revealed restore", revealed > 0)
        spoke.on_read = lambda event: self.checker.on_last_value(spoke.name, event.detail, revealed)
        spoke.subscribe(SubSpec(patterns=("u.*",), since="last"))
        consumer = Consumer(f"the kiosk {spoke.name}", ("u.*",), known_restores=self.checker.restores)
        self._kiosks.append((spoke, consumer, spoke.subs[-1]))

    # -- checks

    def _consumers(self):
        """Return the process, the record and the verdict of each living group member, log reader, replay and kiosk."""
        members = [(spoke, self.checker.groups[one.group], one) for spoke, one in self._members]
        readers = [(one.spoke, one.consumer, one.subscription) for one in self._readers.values()]
        everyone = (*members, *readers, *self._replays, *self._kiosks)
        return [(spoke, consumer, one.verdict) for spoke, consumer, one in everyone if spoke.alive]

    def _involved(self, event):
        """Yield the spokes that have published an event, or that the hub knows to subscribe to it."""
        for spoke in self._run.spokes.values():
            records = map(spoke.record_of, spoke.subs)
            if spoke.name == event.process or any(one.replied_on and one.covers(event.topic) for one in records):
                yield spoke

    def _watch_connections(self):
        self._run.world.after(WATCH_INTERVAL, self._watch_connections)
        connections = {spoke: spoke.link.connection for spoke in self._run.spokes.values()}
        self.checker.witnesses.on_check(connections, [spoke for spoke in connections if spoke.is_connected])

    def check(self):
        super().check()
        for spoke, consumer, verdict in self._consumers():
            self.checker.check_verdict(consumer, verdict, spoke)

    @property
    def busy(self):
        publishing = (f"{spoke.name} publishes" for spoke, queue in self._unpublished.items() if spoke.alive and queue)
        return super().busy or next(filter(None, (*publishing, *(one.busy for one in self._readers.values()))), None)

    def check_final(self):
        self.checker.check_stored({spoke.name for spoke in self._unpublished if spoke.alive})
        self._count("reconnects", sum(spoke.breaks for spoke in self._unpublished))
        for name, row in self._connected_groups().items():
            self.checker.check_finished(self.checker.groups[name], row["lost"])
            self.checker.check_lost(self.checker.groups[name], row["lost"])
            self._count("group events lost", row["lost"])
            for spoke, one in self._members:
                if spoke.alive and one.group == name and row["lost"] and one.verdict != f"lost({row['lost']})":
                    raise Failure(f"false verdict: {name} has lost {row['lost']}, and {spoke.name} says {one.verdict}")
        for reader in self._readers.values():
            reader.check_final()
        for spoke, consumer, replay in self._replays:
            if spoke.alive:  # checker.py checks the losses that it reports
                self.checker.check_finished(consumer, None, passed=replay.summary.lost)
