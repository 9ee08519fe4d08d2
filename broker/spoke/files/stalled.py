"""Keeps the part of a transfer whose sender has fallen silent, until another file needs its space."""

from __future__ import annotations

import shutil
from collections.abc import Container, Sequence
from typing import Final

from broker.protocol.files import FileList, Piece, Transfer
from broker.spoke.files.target import Target

__all__ = ["StalledPart"]

COPIES: Final = 2
"""The most disk space that fetching a file takes, as a multiple of its size: early pieces or a patch lie beside it."""


class StalledPart:
    """The one stalled transfer whose part stays. The methods block, so call them through `Target.run`."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.sha256 = ""
        """The hash of its file; empty if there is none."""

    def choose(self, files: FileList, active: Container[str]) -> None:
        """Choose the newest stalled transfer that has a part, unless its file is among the ``active`` ones."""
        stalled = (one.sha256 for one in files.with_state("stalled"))
        self.sha256 = next((one for one in stalled if one in self._target.parts and one not in active), "")

    def give_way(self, files: Sequence[Transfer | Piece]) -> None:
        """Delete the part if the disk may be too small to fetch these files beside it."""
        target = self._target
        if any(one.sha256 == self.sha256 for one in files):
            self.sha256 = ""  # it continues
        if self.sha256 not in target.parts:
            return
        needed = COPIES * sum(one.size for one in files if one.sha256 != target.sha256)
        if needed > shutil.disk_usage(target.given.resolve().parent).free:
            target.discard(self.sha256)
