"""Helpers for the failing disk of disk.c. Run as a program with that library preloaded, this module writes a series of
batches, and kills the writer at each I/O step in turn."""

import itertools
import os
import shutil
import subprocess
import sys
from pathlib import Path

from broker.hub.store import SequenceRow, sqlite
from broker.hub.store.memory import MemoryStore
from tests.hub.store.contract import ALL, ANN, EPOCH, batch_of, run

BATCHES = [
    batch_of(run(0, 1, 3), sequences={("t", ANN, EPOCH): SequenceRow(1, 3, 0, 2, 1)}),
    batch_of(run(3, 4, 2, size=3_000), records={("name", "w"): b"1"}),
    batch_of(run(0, 1, 1, topic="hub.dead.w"), records={("name", "w"): b"2"}),
    batch_of(run(5, 6, 1), cuts={"t": 5}),
    batch_of(deleted={"hub.dead.w"}),
]
"""Batches with events, a group's progress, a dead letter together with the progress that it settles, a cut, and a
topic's deletion."""


def failing_disk(directory):
    """Compile disk.c, and return the environment variables that preload it."""
    library = directory / "disk.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True)
    return {"LD_PRELOAD": str(library)}


def cut_power(data):
    """Simulate a power cut after a process has died: reset its store files to their last synced content."""
    for path in [data / f"topics.db{end}" for end in ("", "-wal", "-shm", "-journal")]:
        if path.exists():
            synced = Path(f"{path}.synced")
            path.write_bytes(synced.read_bytes() if synced.exists() else b"")


def content(store):
    state = store.load()
    runs = [store.read(topic, 0, ALL) for topic in ("t", "hub.dead.w")]
    store.close()
    return state, runs


def content_after(count):
    store = MemoryStore()
    for batch in BATCHES[:count]:
        store.write(batch)
    return content(store)


def write_batches(data):
    store = sqlite.SqliteStore(data / "topics.db")
    for number, batch in enumerate(BATCHES):
        store.write(batch)
        (data / f"confirmed-{number}").touch()
    store.close()


def main(directory, synchronous):
    sqlite.SETTINGS = sqlite.SETTINGS.replace("FULL", synchronous)
    for step in itertools.count(1):
        killed, dark = Path(directory, "killed"), Path(directory, "dark")
        killed.mkdir()
        (killed / "die").write_text(str(step))
        if not (child := os.fork()):
            write_batches(killed)
            os._exit(0)
        _, status = os.waitpid(child, 0)
        (killed / "die").unlink()
        cut_power(shutil.copytree(killed, dark))
        confirmed = len(list(killed.glob("confirmed-*")))
        for data in (killed, dark):
            if content(sqlite.SqliteStore(data / "topics.db")) not in (
                content_after(confirmed),
                content_after(confirmed + 1),
            ):
                return f"{data.name} at step {step}: not what {confirmed} commits left"
            shutil.rmtree(data)
        if not os.WIFSIGNALED(status):
            return f"{confirmed} commits are whole at all {step} steps"


if __name__ == "__main__":
    sys.stdout.write(main(*sys.argv[1:]))
