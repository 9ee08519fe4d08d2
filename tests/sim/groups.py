"""Adds consumer groups to a simulated run, and checks their guarantees.

Spokes join with the real `Memberships` and handlers that are fast, slow or fail. The checks are: no two live members
process the same key at once; events with one key start in order; a redelivered event is marked as such; and in the end
every stored event was handled or became exactly one dead letter, unless retention removed it.
"""

from collections import Counter
from contextlib import nullcontext

from broker.errors import Retry
from broker.protocol.codec import decode
from broker.protocol.topics.patterns import matches
from broker.protocol.wire import DEAD_LETTER_PREFIX
from broker.spoke.groups.memberships import Memberships
from broker.spoke.handlers.pipeline import Pipeline
from tests.sim.world import Failure

__all__ = ["GroupWorkload"]

GROUPS = {"shared": ((">",), False), "ledger": (("t", "t.*"), True)}
"""The consumer groups of every run, each with its patterns and its ``in_order`` option."""
POISON = 37
"""The handler always fails for events with this sequence number."""


class GroupWorkload:
    """Runs the members of all consumer groups in one simulated run, and checks what they are given."""

    def __init__(self, run):
        self._run, self._checker = run, run.checker
        self._members = []
        self._started, self._handled = set(), set()
        self._newest = {}
        self._orphaned = set()
        """Running jobs whose member the hub has already removed."""

    def running(self):
        """Return a context that holds what the workload needs during the run."""
        return nullcontext()

    def hub_started(self, hub):
        topics, publish = hub.router.topics, hub.router.topics.publish_own

        def published(topic, epoch, seq, frame):
            self._checker.on_published((topic, hub.node_id, epoch), seq, decode(frame).detail)
            publish(topic, epoch, seq, frame)

        topics.publish_own = published

    def spoke_started(self, spoke):
        rng, publish = self._run.world.rng("names", spoke.name), spoke.publisher.publish
        keys = ({}, {"key": "x"}, {"key": "y"}, {"key": "z"})
        spoke.publisher.publish = lambda *args, **options: publish(*args, **options, extra_meta=rng.choice(keys))
        self._join_groups(spoke, GROUPS, rng)

    def _join_groups(self, spoke, groups, rng):
        spoke.add_component(memberships := Memberships(spoke.link, Pipeline()))
        for name, (patterns, in_order) in groups.items():
            if spoke.host == "s1" or (spoke.host in ("s2", "s3", "s4") and rng.random() < 0.6):
                concurrency = 1 if in_order else rng.choice((1, 4))
                one = memberships.subscribe(patterns, name, since="start", in_order=in_order, concurrency=concurrency)
                self._add_member(spoke, one, rng)
                spoke.run(memberships.begin, one)

    def _add_member(self, spoke, one, rng):
        """Process a subscription's jobs with simulated timers, in place of the asyncio tasks of a real spoke."""
        self._members.append((spoke, one))
        moved = one.moved

        def work():
            moved()
            while job := one.member.start_next(spoke.now):
                self._on_job_start(spoke, one, job)
                seconds = 40.0 if rng.random() < 0.002 else rng.choice((0.0, 0.001, 0.02))
                spoke.later(seconds, lambda job=job: end(job))

        def end(job):
            fails = self._is_poison(job.event) or rng.random() < 0.03
            if not fails:
                self._on_job_handled(one, job)
                self._checker.count("group events handled")
            one.ended(job, Retry(after=0.05) if fails else None)

        one.moved = work

    def _is_poison(self, event):
        return event.meta["seq"] == POISON

    def _on_job_handled(self, one, job):
        self._handled.add((one.group, *_origin(job.event.type, job.event.meta)))

    def _on_job_start(self, spoke, one, job):
        sequence, seq = _origin(job.event.type, job.event.meta)
        if seq not in self._checker.stored.get(sequence, ()):
            raise Failure(f"{spoke.name} was given {job.id}, which is not stored")
        if (one.group, job.id) in self._started and not job.redelivered:
            raise Failure(f"{spoke.name} gets {job.id} again, unmarked")
        self._started.add((one.group, job.id))
        self._checker.count("group events redelivered", job.redelivered)
        if job.key is None:
            return
        key_queue = one.group, job.id[:2], job.key
        if not job.redelivered and job.id[2] < self._newest.get(key_queue, 0):
            raise Failure(f"{spoke.name} starts {job.id} after {self._newest[key_queue]} of its key")
        self._newest[key_queue] = max(job.id[2], self._newest.get(key_queue, 0))
        self.check()
        rivals = [
            (other.id, running.order)
            for host, other in self._members
            for running in other.member.running.values()
            if host.alive and other.group == one.group and running.key == job.key
        ]
        if len(set(rivals) - self._orphaned) > 1 and self._run.no_topic_evicted():
            raise Failure(f"{spoke.name} starts {job.id} while another member processes its key")

    def check(self):
        groups = self._run.hubs["h1"].router.groups._groups
        for spoke, one in self._members:
            if one.member.running and f"{spoke.node_id} {one.id}" not in groups[one.group].group.dispatcher.members:
                self._orphaned |= {(one.id, order) for order in one.member.running}

    def _connected_groups(self):
        names = {one.group for spoke, one in self._members if spoke.alive and one.member.connected}
        hub = self._run.hubs["h1"]
        return {name: row for name, row in hub.run(hub.router.groups.rows).items() if name in names}

    @property
    def busy(self):
        return next((f"group {row}" for row in self._connected_groups().values() if row["waiting"] or row["out"]), None)

    def check_final(self):
        run = self._run
        for name, row in self._connected_groups().items():
            letters = [decode(frame).meta["dead"] for one in self._dead_letter_runs(name) for frame in one.frames]
            dead = Counter(_origin(letter["topic"], letter) for letter in letters)
            self._checker.count("group events dead", len(dead))
            self._checker.count("group events lost", row["lost"])
            if run.nothing_evicted() and not row["dead"] == len(dead) == len(letters):
                raise Failure(f"{name} counts {row['dead']} dead, and has {len(letters)} letters of {len(dead)}")
            if run.scenario.hub_spec.disk.retention or not run.no_topic_evicted():
                continue  # events may have been removed before the group existed
            missed = [
                (sequence[0], seq)
                for sequence, numbers in self._checker.stored.items()
                for seq in numbers
                if any(matches(pattern, sequence[0]) for pattern in row["patterns"])
                and (name, sequence, seq) not in self._handled
                and (sequence, seq) not in dead
            ]
            if missed or row["lost"]:
                raise Failure(f"everything is stored, but {name} has lost {row['lost']} and never handled {missed[:5]}")

    def _dead_letter_runs(self, name):
        disk, index = self._run.hubs["h1"].disk, 0
        while runs := disk.read(DEAD_LETTER_PREFIX + name, index, 1):
            yield from runs
            index = runs[-1].end


def _origin(topic, meta):
    return (topic, meta["author"], meta["epoch"]), meta["seq"]
