"""Gives a simulated spoke a real outbox: its manager, sender, queue and SQLite file."""

from types import SimpleNamespace

from broker.spoke.outboxes.manager import OutboxManager
from broker.spoke.outboxes.outbox import OUTBOX_BYTES, Outbox
from tests.sim.loop import SimLoop
from tests.sim.world import Failure

__all__ = ["Device"]


class Device:
    """The outbox of one spoke process. It stands in for the `SpokeRuntime`, with only what an outbox uses."""

    is_ending = False

    def __init__(self, spoke, path, epochs):
        self.spoke = spoke
        self.link = spoke.link
        self.publisher = spoke.publisher
        self.repairs = spoke.repairs
        spoke.loop = SimLoop(spoke)
        self.owner = SimpleNamespace(call=spoke.run, post=spoke.run, schedule=spoke.loop.call_soon)
        manager = OutboxManager(self)
        self._file = manager.open_file(path, OUTBOX_BYTES, False)
        self._file._database.execute("pragma synchronous = off")  # a kill loses no write, so a flush only costs time
        self._file.new_epoch = lambda: epochs.randbytes(8).hex()
        self._record_renumbering()
        self._sender = manager.attach(self._file, closes_with_spoke=False)
        self.outbox = Outbox(self._sender, ())

    def add_last(self, component, controls):
        self.spoke.add_component(component, {**controls, "hub.access": lambda _: component.on_access_changed()})

    def add(self, topic, detail, key):
        self.spoke.run(self.outbox.add, topic, detail, key=key)
        self._record(topic, *self._file._counters[topic], detail)

    def _record_renumbering(self):
        renumber = self._file.renumber

        def recorded(epoch):
            renumber(epoch)
            self.spoke.checker.count("sequences renumbered")
            for row in self._file._rows():
                self._record(row.topic, row.epoch, row.seq, row.detail)

        self._file.renumber = recorded

    def _record(self, topic, epoch, seq, detail):
        """Tell the checker of all runs which number an event has."""
        key = topic, self.spoke.node_id, epoch
        if seq > self.spoke.checker.newest.get(key, 0):
            self.spoke.checker.on_published(key, seq, detail)

    def check(self):
        if (failure := self._sender.progress.failure) is not None:
            raise Failure(f"{self.spoke.name}: {failure}")

    def kill(self):
        """Release the file as a killed process does, which leaves acknowledged events in it."""
        self.spoke.loop.close()
        self._file._database.close()
        self._file._file_lock.close()
