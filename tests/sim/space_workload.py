"""The applications of the simulated runs with a full store: sensors, an office, a forgotten group and a new kiosk.

The sensors' readings fill the store. The office publishes last values, files and jobs that nobody works on.
space_checker.py states what the store must keep, and the kiosk must get the last values that it has kept.
The group has handled nothing, so it must count every deleted event of its topics as lost.
"""

from broker.protocol.topics.patterns import matches
from tests.sim.groups import GroupWorkload
from tests.sim.scenario import SubSpec
from tests.sim.space_checker import SpaceChecker
from tests.sim.world import Failure

__all__ = ["SpaceWorkload"]

PROTECTED = "jobs"
PIECE_BYTES = 12_000


class SpaceWorkload(GroupWorkload):
    """Runs the applications of one simulated run, and reports what the disk does to its `SpaceChecker`."""

    def __init__(self, run):
        super().__init__(run)
        self._count = run.checker.count
        self.checker = SpaceChecker(run.world, self._count, run.scenario.hub_spec.store_bytes, PROTECTED)
        self._read_by_kiosk = None

    def hub_started(self, hub):
        super().hub_started(hub)
        hub.disk.on_commit = lambda runs: self.checker.on_commit(runs, hub.disk.firsts())

    def spoke_started(self, spoke):
        """Let only the first process of a host try its group."""
        if spoke.spec.tries_group and spoke.name == spoke.host:
            groups = {"tried": (spoke.spec.tries_group, False)}
            self._join_groups(spoke, groups, self._run.world.rng("groups", spoke.name))

    def send_file(self, spoke, topic, size):
        """Publish the pieces of a file of about ``size`` stored bytes."""
        count = max(1, size // (PIECE_BYTES * 4 // 3))
        sha256 = self._run.world.rng("file", topic, self._run.world.now).randbytes(32).hex()
        piece = {
            "sha256": sha256,
            "size": count * PIECE_BYTES,
            "step": PIECE_BYTES,
            "data": "AAAA" * (PIECE_BYTES // 3),
        }
        spoke.publish(topic, [{**piece, "offset": index * PIECE_BYTES} for index in range(count)])

    def boot_kiosk(self, spoke):
        self._read_by_kiosk = set()
        spoke.on_read = lambda event: self._read_by_kiosk.add(event.topic)
        spoke.subscribe(SubSpec(patterns=("fleet.*",), since="last"))

    @property
    def busy(self):
        return f"the store is over its limit, with {self.checker.size} bytes" if self.checker.is_over_limit else None

    def check_final(self):
        self._check_group_losses()
        for name, topic in self.checker.topics.items():
            self._count("newest files kept", topic.file is not None)
            if name.startswith("fleet.") and topic.sizes and self._read_by_kiosk is not None:
                if name not in self._read_by_kiosk:
                    raise Failure(f"last value: a new kiosk does not get that of {name}, which is stored")
                self._count("last values read by a new kiosk")

    def _check_group_losses(self):
        hub = self._run.hubs["h1"]
        for name, row in hub.run(hub.router.groups.rows).items():
            deleted = sum(
                topic.first
                for topic_name, topic in self.checker.topics.items()
                if any(matches(pattern, topic_name) for pattern in row["patterns"])
            )
            if row["lost"] != deleted:
                raise Failure(f"miscounted: {name} counts {row['lost']} as lost, and {deleted} were deleted")
            self._count("events that a forgotten group lost", deleted)
