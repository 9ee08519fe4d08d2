"""Finds how much memory this process may use. Docker and systemd limit it with Linux control groups (cgroups)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

__all__ = ["free_memory", "has_memory_for", "memory_limit"]

UNLIMITED: Final = 2**60
"""Bytes from which a limit means that there is none. cgroup v1 writes a number close to 2**63 for that."""
MAX_FREE_SHARE: Final = 0.5
"""The share of the free memory that optional work may take. Buffers and other processes can grow meanwhile."""


def memory_limit(root: Path = Path("/")) -> int | None:
    """Return the bytes of memory above which the kernel kills this process, or None if no cgroup limits it.

    The lowest limit of the process's cgroup and its ancestors applies. It is shared with the other processes in that
    cgroup. Each call reads the limit again, because ``docker update`` can change it.

    Args:
        root: The directory that contains ``proc`` and ``sys``.
    """
    limits = [limit for directory in _cgroup_directories(root) for limit in _limits_in(directory)]
    return min(limits, default=None)


def free_memory(root: Path = Path("/")) -> int | None:
    """Return the bytes that both the machine and this process's cgroups have left, or None if that is unknown.

    Cached files count as free, and swap does not.

    Args:
        root: The directory that contains ``proc`` and ``sys``.
    """
    kibibytes = re.findall(r"^MemAvailable: +(\d+) kB$", _read(root / "proc/meminfo"), re.MULTILINE)
    free = [int(text) * 1024 for text in kibibytes]
    for directory in _cgroup_directories(root):
        free += [max(0, limit - _used_in(directory)) for limit in _limits_in(directory)]
    return min(free, default=None)


def has_memory_for(size: int) -> bool:
    """Return whether optional work may take ``size`` more bytes now."""
    free = free_memory()
    return free is None or size <= free * MAX_FREE_SHARE


def _cgroup_directories(root: Path) -> Iterator[Path]:
    """Yield the directories of this process's memory cgroup and of those of its ancestors that are mounted."""
    own: dict[str, PurePosixPath] = {}
    for controllers, path in re.findall(r"^\d+:([^:]*):(.*)$", _read(root / "proc/self/cgroup"), re.MULTILINE):
        if not controllers or "memory" in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    mounts = r"^\S+ \S+ \S+ (\S+) /(\S*) .* - (cgroup2?) \S+ (\S+)$"
    for top, point, kind, options in re.findall(mounts, _read(root / "proc/self/mountinfo"), re.MULTILINE):
        if kind not in own or (kind == "cgroup" and "memory" not in options.split(",")):
            continue
        # A container sees only a part of the hierarchy, whose top is usually its own cgroup.
        if own[kind].is_relative_to(top := _unescape(top)) and ".." not in (inner := own[kind].relative_to(top)).parts:
            yield from (root / _unescape(point) / level for level in (inner, *inner.parents))


def _limits_in(directory: Path) -> list[int]:
    """Return the limits in one cgroup's directory. That of cgroup v1 includes ancestors that are not mounted."""
    version_2 = re.findall(r"^(\d+)$", _read(directory / "memory.max"), re.MULTILINE)
    version_1 = re.findall(r"^(\d+)$", _read(directory / "memory.limit_in_bytes"), re.MULTILINE)
    inherited = re.findall(r"^hierarchical_memory_limit (\d+)$", _read(directory / "memory.stat"), re.MULTILINE)
    return [limit for limit in map(int, (*version_2, *version_1, *inherited)) if 0 < limit < UNLIMITED]


def _used_in(directory: Path) -> int:
    """Return the bytes that a cgroup and its descendants use, without the caches that the kernel can drop."""
    if used := _read(directory / "memory.current"):
        caches = "active_file|inactive_file|slab_reclaimable"
    else:
        used = _read(directory / "memory.usage_in_bytes")
        caches = "total_active_file|total_inactive_file"
    cached = re.findall(rf"^(?:{caches}) (\d+)$", _read(directory / "memory.stat"), re.MULTILINE)
    return int(used or 0) - sum(map(int, cached))


def _unescape(field: str) -> str:
    """Decode the octal escapes with which ``mountinfo`` writes spaces and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="surrogateescape")
    except OSError:
        return ""
