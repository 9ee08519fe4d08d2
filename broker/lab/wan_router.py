"""Builds and starts the packet router of the emulated wide-area network (wan_router.c), and maps the settings and
counters that it shares with Python.

The meaning of the settings, and the interface for users, are in wan.py.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import struct
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from broker.errors import UsageError
from broker.lab.namespace import Namespace

__all__ = [
    "DEVICE",
    "IFF_NO_PI",
    "TUN",
    "TUNSETIFF",
    "RouterState",
    "count_overruns",
    "create_device",
    "is_prebuilt",
    "start_router",
]

SOURCE: Final = Path(__file__).with_suffix(".c")
PREBUILT: Final = SOURCE.with_suffix("")
"""The compiled packet router, if the installation has one. The Dockerfile puts it there."""
TUN: Final = Path("/dev/net/tun")
DEVICE: Final = "wan"
HOSTS: Final = 256
# From linux/if_tun.h.
TUNSETIFF: Final = 0x400454CA
IFF_TUN: Final = 0x0001
IFF_NO_PI: Final = 0x1000
IFF_VNET_HDR: Final = 0x4000
TUNSETOFFLOAD: Final = 0x400454D0
TUN_F_CSUM: Final = 0x01
TUN_F_TSO4: Final = 0x02
TUN_F_USO4: Final = 0x20
TUN_F_USO6: Final = 0x40


class HostLink(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_double) for name in ("delay", "jitter", "loss", "up_rate", "down_rate", "queue")),
        *((name, ctypes.c_int64) for name in ("partition", "firewall", "uplink", "server")),
    )


class Counters(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_uint64) for name in ("sent_bytes", "sent_packets", "received_bytes", "received_packets")),
        *((name, ctypes.c_uint64) for name in ("queue_drops", "lost", "blocked")),
        ("bytes_to", ctypes.c_uint64 * HOSTS),
    )


class RouterState(ctypes.Structure):
    """The memory that Python shares with the packet router. The layout must match ``State`` in wan_router.c."""

    _fields_ = (
        ("links", HostLink * HOSTS),
        ("counters", Counters * HOSTS),
        ("overruns", ctypes.c_uint64),
        ("offload", ctypes.c_uint64),
    )


def is_prebuilt() -> bool:
    """Return whether the packet router is installed as a program, so that no C compiler is needed."""
    return os.access(PREBUILT, os.X_OK)


def start_router(
    namespace: Namespace, seed: int, own: Iterable[str] = (), *, offload: bool = False
) -> tuple[subprocess.Popen[bytes], RouterState]:
    """Create the emulated network's TUN device in ``namespace``, and start the packet router there.

    With ``own`` addresses it serves one host's line: these are host 1, and all others are host 0.
    """
    program = PREBUILT if is_prebuilt() else _compile(namespace.directory)
    with open(_memory_file(), "r+b") as memory, open(namespace.call(lambda: create_device(offload)), "rb") as device:
        memory.truncate(ctypes.sizeof(RouterState))
        state = RouterState.from_buffer(mmap.mmap(memory.fileno(), 0))
        state.offload = offload
        if offload:
            _enable_offload(device.fileno())
        descriptors = device.fileno(), memory.fileno()
        command = [str(program), *map(str, descriptors), str(seed), *own]
        return namespace.start(command, log="router", pass_fds=descriptors), state


def count_overruns(namespace: Namespace, state: RouterState) -> int:
    """Count the packets that the router, or the queue of its device, dropped because it could not keep up."""
    devices = namespace.call(Path("/proc/thread-self/net/dev").read_text)
    columns = devices.partition(f"{DEVICE}:")[2].split()
    transmit_drops = columns[11] if columns else 0  # the device ends with the router
    return int(state.overruns) + int(transmit_drops)


def _memory_file() -> int:
    if sys.platform == "linux":
        return os.memfd_create("wan-state")
    else:
        raise UsageError("the emulated network needs Linux")


def _compile(directory: Path) -> Path:
    """Compile the packet router's C source into ``directory``, and return the program's path. That takes a fraction of
    a second, so the result is not cached."""
    program = directory / "wan_router"
    result = subprocess.run(["cc", "-O2", "-o", program, SOURCE], capture_output=True, text=True, check=False)
    if result.returncode:
        raise UsageError(
            f"cc could not compile {SOURCE}; it needs the C library's headers (Debian: libc6-dev):\n{result.stderr}"
        )
    return program


def _enable_offload(descriptor: int) -> None:
    try:
        fcntl.ioctl(descriptor, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_USO4 | TUN_F_USO6)
    except OSError as error:
        raise UsageError(f"cannot turn on segmentation offload: {error.strerror}; use Linux 6.2 or later") from None


def create_device(offload: bool = False) -> int:
    """Create the TUN device and return its descriptor. The device exists while some process has the descriptor open."""
    flags = IFF_TUN | IFF_NO_PI | (IFF_VNET_HDR if offload else 0)
    descriptor = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
    try:
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), flags))
    except OSError as error:
        os.close(descriptor)
        busy = error.errno == errno.EBUSY
        advice = "a container can run only one at a time" if busy else "a container needs the capability NET_ADMIN"
        raise UsageError(f"cannot create the emulated network's device: {error.strerror}; {advice}") from None
    return descriptor
