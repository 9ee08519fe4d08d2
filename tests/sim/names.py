"""Names in a run: spokes are members with broker/spoke's own memberships, and a program that is quick, slow, fails.

The judge asks: no key is at two members that the hub counts on; keys go in order; what comes again says so; and at the
end each stored event was handled or is one dead letter, unless its topic removes some.
"""

from collections import Counter

from broker.errors import Retry
from broker.protocol.codec import decode
from broker.protocol.topics.patterns import matches
from broker.protocol.wire import DEAD_LETTER_PREFIX
from broker.spoke.groups.memberships import Memberships
from tests.sim.network import CALLS
from tests.sim.world import Failure

__all__ = ["Work"]

NAMES = {"shared": ((">",), False), "ledger": (("t", "t.*"), True)}
"""Patterns, and whether in order."""
POISON = 37
"""Events with this number fail every time."""


class Work:
    def __init__(self, run):
        self._run, self._checker = run, run.checker
        self._members = []
        self._begun, self._handled = set(), set()
        self._newest = {}
        self._late = set()
        """Jobs whose member the hub has taken for lost."""

    def hub_started(self, hub):
        topics, publish = hub.router.topics, hub.router.topics.publish_own

        def published(topic, epoch, seq, frame):
            self._checker.published((topic, hub.node_id, epoch), seq, decode(frame).detail)
            publish(topic, epoch, seq, frame)

        topics.publish_own = published

    def spoke_started(self, spoke):
        chance, link, publish = self._run.world.chance("names", spoke.name), spoke.link, spoke.publisher.publish
        keys = ({}, {"key": "x"}, {"key": "y"}, {"key": "z"})
        spoke.publisher.publish = lambda *args, **more: publish(*args, **more, more=chance.choice(keys))
        link.send_control_frame = lambda frame: link.wire.out(spoke).send([frame], CALLS)
        memberships = Memberships(link)
        spoke._parts += (memberships,)
        spoke._receivers |= memberships.controls
        for name, (patterns, in_order) in NAMES.items():
            if spoke.host == "s1" or (spoke.host in ("s2", "s3", "s4") and chance.random() < 0.6):
                concurrency = 1 if in_order else chance.choice((1, 4))
                one = memberships.subscribe(patterns, name, since="start", in_order=in_order, concurrency=concurrency)
                self._employ(spoke, one, chance)
                spoke.run(memberships.begin, one)

    def _employ(self, spoke, one, chance):
        """In place of the tasks that wait for the subscription."""
        self._members.append((spoke, one))
        moved = one.moved

        def work():
            moved()
            while job := one.member.start_next(spoke.now):
                self._begins(spoke, one, job)
                seconds = 40.0 if chance.random() < 0.002 else chance.choice((0.0, 0.001, 0.02))
                spoke.later(seconds, lambda job=job: end(job))

        def end(job):
            fails = job.event.meta["seq"] == POISON or chance.random() < 0.03
            if not fails:
                self._handled.add((one.name, *_which(job.event.type, job.event.meta)))
                self._checker.count("names handled")
            one.ended(job, Retry(after=0.05) if fails else None)

        one.moved = work

    def _begins(self, spoke, one, job):
        sequence, seq = _which(job.event.type, job.event.meta)
        if seq not in self._checker.stored.get(sequence, ()):
            raise Failure(f"{spoke.name} was dealt {job.id}, which is not stored")
        if (one.name, job.id) in self._begun and not job.redelivered:
            raise Failure(f"{spoke.name} gets {job.id} again, unmarked")
        self._begun.add((one.name, job.id))
        self._checker.count("names again", job.redelivered)
        if job.key is None:
            return
        line = one.name, job.id[:2], job.key
        if not job.redelivered and job.id[2] < self._newest.get(line, 0):
            raise Failure(f"{spoke.name} begins {job.id} after {self._newest[line]} of its key")
        self._newest[line] = max(job.id[2], self._newest.get(line, 0))
        self.check()
        rivals = [
            (other.id, running.order)
            for host, other in self._members
            for running in other.member.running.values()
            if host.alive and other.name == one.name and running.key == job.key
        ]
        if len(set(rivals) - self._late) > 1 and self._run.topics_stay():
            raise Failure(f"{spoke.name} begins {job.id}, and another member is at its key")

    def check(self):
        served = self._run.hubs["h1"].router.groups._groups
        for spoke, one in self._members:
            if one.member.running and f"{spoke.node_id} {one.id}" not in served[one.name].group.dispatcher.members:
                self._late |= {(one.id, order) for order in one.member.running}

    def _attended(self):
        names = {one.name for spoke, one in self._members if spoke.alive and one.member.connected}
        hub = self._run.hubs["h1"]
        return {name: row for name, row in hub.run(hub.router.groups.rows).items() if name in names}

    @property
    def busy(self):
        return next((f"name {row}" for row in self._attended().values() if row["waiting"] or row["out"]), None)

    def judge(self):
        run = self._run
        for name, row in self._attended().items():
            letters = [decode(frame).meta["dead"] for one in self._letters(name) for frame in one.frames]
            dead = Counter(_which(letter["topic"], letter) for letter in letters)
            self._checker.count("names dead", len(dead))
            self._checker.count("names lost", row["lost"])
            if run.remembers() and not row["dead"] == len(dead) == len(letters):
                raise Failure(f"{name} counts {row['dead']} dead, and has {len(letters)} letters of {len(dead)}")
            if run.scenario.rings.disk.keep or not run.topics_stay():
                continue  # some may have gone before the name was there
            missed = [
                (sequence[0], seq)
                for sequence, numbers in self._checker.stored.items()
                for seq in numbers
                if any(matches(pattern, sequence[0]) for pattern in row["patterns"])
                and (name, sequence, seq) not in self._handled
                and (sequence, seq) not in dead
            ]
            if missed or row["lost"]:
                raise Failure(f"all is kept, and {name} has lost {row['lost']} and never handled {missed[:5]}")

    def _letters(self, name):
        disk, place = self._run.hubs["h1"].disk, 0
        while runs := disk.read(DEAD_LETTER_PREFIX + name, place, 1):
            yield from runs
            place = runs[-1].end


def _which(topic, meta):
    return (topic, meta["author"], meta["epoch"]), meta["seq"]
