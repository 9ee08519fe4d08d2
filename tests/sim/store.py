"""A simulated disk for a hub's store. It is slow, can fail before or after a commit, and survives the hub process.

A crash loses exactly what was not committed, because a process's timers end with it.
"""

from broker.hub.store import StoreError
from broker.hub.store.early import EARLY_RECORDS
from broker.hub.store.memory import MemoryStore
from broker.hub.store.topic_store import OpenedStore

__all__ = ["Disk"]


class Disk(MemoryStore):
    """Acts as both store engine and store worker, with the delays and failure rate of a `DiskSpec`."""

    def __init__(self, spec, rng, checker):
        super().__init__(persistent=True)
        self._spec, self._rng, self._checker = spec, rng, checker
        self.ever = set()
        """The ``(key, seq)`` of every event that was ever committed."""

    def opened_by(self, process):
        self._process, self._free_at, self._steps = process, 0.0, []
        return OpenedStore(self, self, self.load())

    def write(self, batch):
        super().write(batch)
        for *key, seq in (
            name.split() for (kind, name), value in batch.records.items() if kind == EARLY_RECORDS and value
        ):
            self._checker.stored.setdefault(tuple(key), set()).add(int(seq))
        self._checker.forgotten_sequences.update(key for key, row in batch.sequences.items() if row is None)
        for run in batch.runs:
            key, numbers = (run.topic, run.publisher, run.epoch), range(run.first, run.last + 1)
            self.ever.update((key, seq) for seq in numbers)
            self._checker.stored.setdefault(key, set()).update(numbers)
            self._checker.count("stored", run.events)

    def read(self, topic, index, max_bytes):
        self._checker.count("store reads")
        return super().read(topic, index, min(max_bytes, 500))

    def find(self, topic, publisher, epoch, first, max_bytes):
        self._checker.count("store finds")
        return super().find(topic, publisher, epoch, first, min(max_bytes, 500))

    def submit(self, job, then):
        rng, process = self._rng, self._process
        fails, outcome = rng.random() < self._spec.fails, []
        runs = not fails or rng.random() < 0.5
        done = max(self._free_at, process.now) + rng.uniform(0.1, 1.0) * self._spec.seconds
        self._free_at = done + rng.uniform(0.1, 1.0) * self._spec.seconds
        steps = self._steps
        steps += [
            lambda: outcome.append(job() if runs else None),
            lambda: then(StoreError("simulated") if fails else outcome[0]),
        ]
        for at in (done, self._free_at):  # the shared list keeps the order when a frozen process wakes
            process.later(at - process.now, lambda: steps.pop(0)())
