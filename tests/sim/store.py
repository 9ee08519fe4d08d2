"""A simulated disk for a hub's store. It is slow, can fail before or after a commit, and survives the hub process.

A crash loses exactly what was not committed, because a process's timers end with it.
"""

import pickle

from broker.hub.groups.manager import STORE_RECORD
from broker.hub.store import FORMER_INCARNATION_RECORD, INCARNATION_RECORD, StoreError, WriteBatch
from broker.hub.store.early import EARLY_RECORDS
from broker.hub.store.memory import MemoryStore
from broker.hub.store.topic_store import OpenedStore

__all__ = ["Disk", "RestorableDisk", "Worker"]


class Worker:
    """The store worker of one process, whose jobs take the time of a `DiskSpec`. The share ``fails`` of them fail."""

    def __init__(self, process, seconds, fails, rng):
        self._process, self._seconds, self._fails, self._rng = process, seconds, fails, rng
        self._free_at = 0.0
        self._running = 0
        self._waiting, self._results, self._steps = [], [], []

    def let_next_overtake(self):
        """Run the next job in the middle of the running one, as `ThreadWorker` can."""
        if self._running and self._waiting:
            self._waiting.pop(0)()

    def submit(self, job, then):
        rng, process = self._rng, self._process
        fails = rng.random() < self._fails
        runs = not fails or rng.random() < 0.5
        done = max(self._free_at, process.now) + rng.uniform(0.1, 1.0) * self._seconds
        self._free_at = done + rng.uniform(0.1, 1.0) * self._seconds
        waiting, results, steps = self._waiting, self._results, self._steps

        def run():
            self._running += 1
            try:
                outcome = job() if runs else None
            except StoreError as error:
                outcome = error
            self._running -= 1
            results.append(lambda: then(StoreError("simulated") if fails else outcome))

        waiting.append(run)
        steps += [lambda: run in waiting and waiting.pop(0)(), lambda: results.pop(0)()]
        for at in (done, self._free_at):  # the shared list keeps the order when a frozen process wakes
            process.later(at - process.now, lambda: steps.pop(0)())


class Disk(MemoryStore):
    """A store engine with the delays and failure rate of a `DiskSpec`."""

    def __init__(self, spec, rng, checker):
        super().__init__(persistent=True)
        self._spec, self._rng, self._checker = spec, rng, checker
        self._read_steps = 0
        self.ever = {}
        """The ``(key, seq)`` of every event that was ever committed, in order within each topic."""
        self.on_commit = None
        """Called after each write, with the rows that are new."""

    def opened_by(self, process):
        self._worker = Worker(process, self._spec.seconds, self._spec.fails, self._rng)
        return OpenedStore(self, self._worker, self.load())

    def firsts(self):
        """Return the index from which each topic is retained."""
        return {topic: row.first for topic, row in self._state.topics.items()}

    def write(self, batch):
        rows = self._state.topics  # a batch is written again after a failure
        new = [run for run in batch.runs if run.topic not in rows or run.start >= rows[run.topic].next]
        super().write(batch)
        if self.on_commit is not None:
            self.on_commit(new)
        for *key, seq in (
            name.split() for (kind, name), value in batch.records.items() if kind == EARLY_RECORDS and value
        ):
            self._checker.stored.setdefault(tuple(key), set()).add(int(seq))
        self._checker.forgotten_sequences.update(key for key, row in batch.sequences.items() if row is None)
        for run in batch.runs:
            key, numbers = (run.topic, run.publisher, run.epoch), range(run.first, run.last + 1)
            self.ever |= dict.fromkeys((key, seq) for seq in numbers)
            self._checker.stored.setdefault(key, set()).update(numbers)
            self._checker.count("stored", run.events)

    def read(self, topic, index, max_bytes):
        self._give_way()
        self._checker.count("store reads")
        return super().read(topic, index, min(max_bytes, 500))

    def find(self, topic, publisher, epoch, first, max_bytes):
        self._give_way()
        self._checker.count("store finds")
        return super().find(topic, publisher, epoch, first, min(max_bytes, 500))

    def rows_at(self, indexes, max_bytes):
        self._give_way()
        return super().rows_at(indexes, max_bytes)

    def rows_from(self, topics, offset):
        self._give_way()
        return super().rows_from(topics, offset)

    def _give_way(self):
        self._read_steps += 1
        if self._read_steps % 3 == 0:
            self._worker.let_next_overtake()


class RestorableDisk(Disk):
    """A `Disk` that can be backed up and restored, and reports to a `LogChecker` which events it gains and loses."""

    def __init__(self, spec, rng, checker, log_checker):
        super().__init__(spec, rng, checker)
        self._log_checker = log_checker
        self.backup = None

    def write(self, batch):
        topics = [*batch.topics, *batch.deleted]
        before = self._retained(topics)
        super().write(batch)
        after = self._retained(topics)
        self._log_checker.on_stored([frame for at, frame in after.items() if at not in before])
        self._log_checker.on_deleted([frame for at, frame in before.items() if at not in after])

    def _retained(self, topics):
        """Return the frames that the disk retains of some topics. A row stays until all its events are deleted."""
        return {
            (topic, index): frame
            for topic in topics
            for run in self._runs.get(topic, ())
            for index, frame in enumerate(run.frames, run.start)
            if index >= self._state.topics[topic].first
        }

    def read_log(self, topics, start, end, max_bytes):
        self._give_way()
        self._checker.count("log reads")
        return super().read_log(topics, start, end, min(max_bytes, 2_000))

    def back_up(self):
        self.backup = pickle.dumps({name: getattr(self, name) for name in (*vars(MemoryStore()), "ever")})
        self._log_checker.on_backed_up()

    def restore(self, *, is_marked):
        """Go back to the latest backup, perhaps marked as broker/hub/restoring.py marks it. No hub may be running."""
        vars(self).update(pickle.loads(self.backup))
        if is_marked:
            self.mark_restored()
        self._log_checker.on_restored(is_marked=is_marked)

    def mark_restored(self):
        records = {INCARNATION_RECORD: None, STORE_RECORD: None}
        if incarnation := MemoryStore.load(self).records.get(INCARNATION_RECORD):
            records[FORMER_INCARNATION_RECORD] = incarnation
        MemoryStore.write(self, WriteBatch(records=records))
