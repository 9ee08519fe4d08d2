"""Applies a patch to the file at a receiver's path."""

from __future__ import annotations

import hashlib
import logging
import threading
from contextlib import suppress

from broker import _gossip_ext as ext
from broker.protocol.exchange.messages import MAX_PATCHED_BYTES
from broker.protocol.files import Transfer
from broker.runtime.memory import has_memory_for
from broker.spoke.files.target import Target

__all__ = ["Patching", "can_patch", "wants_patch"]

log = logging.getLogger("broker.spoke")

_patching = threading.Lock()
"""Makes a process's receivers apply their patches in turn, so that no two count on the same free memory."""


def wants_patch(target: Target, file: Transfer, version: int) -> bool:
    """Return whether a patch from the path's file could save a part of the download."""
    is_half_done = 2 * target.parts.get(file.sha256, 0) > file.size
    is_too_large = max(file.size, target.size) > MAX_PATCHED_BYTES
    return bool(target.sha256) and file.count > 1 and not (is_too_large or is_half_done)


def can_patch(target: Target, file: Transfer, version: int, patch_size: int = 0) -> bool:
    """Return whether there is memory to turn the path's file into another, and warn if not."""
    needed = target.size + patch_size + 2 * file.size  # the extension copies its result
    if has_memory_for(needed):
        return True
    message = "%s: this receiver cannot spare %.0f MiB of memory for a patch, so the whole file is fetched"
    log.warning(message, target.given, needed / 2**20)
    return False


class Patching:
    """Turns the whole patch in the part ``name`` into the file's part."""

    def __init__(self, target: Target, file: Transfer, base: str, name: str) -> None:
        self._target = target
        self._file = file
        self._base = base
        self._name = name

    def step(self) -> bool | None:
        """Return whether the file's part is whole and right, or None if a further step is needed. This blocks."""
        with _patching:
            is_applied = can_patch(self._target, self._file, 1, self._target.parts[self._name]) and self._write()
        if not is_applied:
            self._target.discard(self._name)
        return is_applied

    def _write(self) -> bool:
        target, file, data = self._target, self._file, b""
        with suppress(ValueError, OSError), target.reader(self._name) as patch, target.reader(self._base) as old:
            data = ext.decompress(patch.read(), file.size, old.read(MAX_PATCHED_BYTES))
        if hashlib.sha256(data).hexdigest() != file.sha256:
            log.warning("%s: the patch does not give the right file, so the whole file is fetched", target.given)
            return False
        target.discard(file.sha256)
        target.append(file.sha256, file.size, data, "")
        return True
