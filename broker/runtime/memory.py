"""Finds the memory limit that Linux control groups (cgroups) put on this process, as Docker and systemd set it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

__all__ = ["memory_limit"]

UNLIMITED: Final = 2**60
"""Bytes from which a limit means that there is none. cgroup v1 writes a number close to 2**63 for that."""


def memory_limit(root: Path = Path("/")) -> int | None:
    """Return the bytes of memory above which the kernel kills this process, or None if no cgroup limits it.

    The lowest limit of the process's cgroup and its ancestors applies. It is shared with the other processes in that
    cgroup. Each call reads the limit again, because ``docker update`` can change it.

    Args:
        root: The directory that contains ``proc`` and ``sys``.
    """
    limits = [limit for directory in _cgroup_directories(root) for limit in _limits_in(directory)]
    return min((limit for limit in limits if 0 < limit < UNLIMITED), default=None)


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
    return [int(text) for text in (*version_2, *version_1, *inherited)]


def _unescape(field: str) -> str:
    """Decode the octal escapes with which ``mountinfo`` writes spaces and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="surrogateescape")
    except OSError:
        return ""
