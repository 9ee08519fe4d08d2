"""Stores a hub's admissions, names, bans and invites in ``admissions.json`` and its journal (docs/decisions/0054).

Admissions, names and bans are appended to the journal. A change of bans or invites rewrites the file, so that a release
that reads no journal admits nobody whom this one refuses. The journal is emptied only when the hub starts or stops, so
a backup may copy the two in either order.
"""

from __future__ import annotations

import logging
from pathlib import Path

import orjson

from broker.errors import ConfigError, ExecutionFailed
from broker.protocol.access.admissions import AdmissionState, Change
from broker.runtime.files import write_atomically
from broker.runtime.identity import check_node_ids
from broker.runtime.journal import Journal

__all__ = ["AdmissionsFile"]

log = logging.getLogger("broker.hub")


class AdmissionsFile:
    """The admissions in a data directory."""

    def __init__(self, data: Path) -> None:
        self._path = data / "admissions.json"
        self._journal = Journal(self._path)
        self._is_behind = False
        """Whether the last write failed, so that the next one must have the whole state."""

    def load(self) -> AdmissionState:
        """Return the stored state. Raises ConfigError if it is unreadable: a hub must not start without its bans."""
        try:
            if not self._path.exists():
                self._journal.clear()  # it would admit NodeIds whose bans are lost
                return AdmissionState()
            state = AdmissionState.from_file(orjson.loads(self._path.read_bytes()))
            for entries in self._journal.read():
                state.apply(state.merged(entries, 0.0, with_invites=False, hubs=()))
            check_node_ids((*state.admitted, *state.bans))
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"the hub's admissions cannot be read ({error})\nrepair the file or restore it from a backup; without "
                "it the hub forgets who is banned and who was invited",
                file=str(self._path),
            ) from None
        self.compact(state)
        return state

    def save(self, state: AdmissionState, change: Change) -> None:
        """Store a change, which ``state`` may have already. Raises ExecutionFailed if the disk refuses it."""
        is_whole = self._is_behind or change.can_revoke or not self._path.exists()
        self._is_behind, path = True, self._path
        try:
            if is_whole:
                self._write(state.draft(change))
            if change.bans or (change and not is_whole):
                path = self._journal.path
                self._journal.append(AdmissionState().draft(change).to_message(0.0, with_invites=False))
        except OSError as error:
            raise ExecutionFailed(f"the hub cannot write {path.name}: {error.strerror}") from None
        self._is_behind = False

    def compact(self, state: AdmissionState) -> None:
        """Move the journal's entries into the file."""
        try:
            if self._journal.size or self._is_behind:
                self._write(state)
                self._journal.clear()
        except OSError as error:
            log.error("the hub cannot write %s: %s", self._path.name, error.strerror)

    def _write(self, state: AdmissionState) -> None:
        write_atomically(self._path, orjson.dumps(state.to_file(), option=orjson.OPT_INDENT_2) + b"\n", mode=0o600)
