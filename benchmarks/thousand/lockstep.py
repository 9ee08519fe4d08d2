"""Starts the network and the shared clock of lockstep.c, and processes that run on them."""

from __future__ import annotations

import asyncio
import ctypes
import functools
import mmap
import os
import subprocess
import tempfile
import time
from pathlib import Path

from benchmarks.thousand.lines import Line
from broker.lab.fleet import LOG_TAIL_CHARS, FleetError
from broker.lab.namespace import Namespace
from broker.lab.wan import BYTES_PER_MBIT, DEVICE_QUEUE_PACKETS, HUB
from broker.lab.wan_router import DEVICE, create_device

__all__ = ["POLL_SECONDS", "SPEED", "Lockstep", "address"]

SOURCE = Path(__file__).with_suffix(".c")
PROGRAMS = {"router": (), "clock.so": ("-DPRELOAD", "-shared", "-fPIC")}
HOSTS, SLOTS = 16_384, 64
FIRST_ROUTER = HOSTS // 2
TICK_NANOSECONDS = 2_000_000
SPEED = 4
"""How many times faster than the real clock the shared one may run."""
IDLE_SPEED = 40
"""The same while nothing is published, so that disks and helper threads have little to keep up with."""
POLL_SECONDS = 0.02
STALL_SECONDS = 120
"""Real seconds without a tick after which a run is given up."""
SUBNET = "10.77.0.0/16"
TCP_OPTIONS = "congctl reno rto_min 60s quickack 1"
"""TCP's timers stay on the real clock, so it must not pace, retransmit or delay an acknowledgement by them."""


class Host(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_int64) for name in ("delay", "up", "down", "queue", "loss", "nat", "router")),
        *((name, ctypes.c_int64) for name in ("offline", "sent", "received", "isolated", "carrier")),
        *((name, ctypes.c_int64) for name in ("tcp_sent", "tcp_received", "bucket", "peak_up", "peak_down")),
    )


class Shared(ctypes.Structure):
    """The memory that all processes share. The layout must match ``Shared`` in lockstep.c."""

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("now", "tick", "speed", "overruns")),
        ("charged", ctypes.c_int64 * SLOTS),
        *((name, ctypes.c_int32) for name in ("round", "bell")),
        *((name, ctypes.c_int32 * SLOTS) for name in ("used", "done")),
        ("hosts", Host * HOSTS),
    )


def address(host: int) -> str:
    return f"10.77.{host >> 8}.{host & 255}"


class Lockstep:
    """An emulated network with its own clock, which ends with ``namespace``. The caller stays on the real clock."""

    def __init__(self, namespace: Namespace, tick: int = TICK_NANOSECONDS, speed: int = SPEED) -> None:
        self.namespace = namespace
        for name, flags in PROGRAMS.items():
            program = namespace.directory / name
            program.write_bytes(_compile(*flags))
            program.chmod(0o755)
        with open(os.memfd_create("lockstep"), "r+b") as memory, open(namespace.call(create_device), "rb") as device:
            memory.truncate(ctypes.sizeof(Shared))
            self._shared = Shared.from_buffer(mmap.mmap(memory.fileno(), 0))
            self._shared.tick = tick
            self._shared.speed = speed
            self._shared.round = 1
            self._shared.now = time.monotonic_ns() // tick * tick
            namespace.call(_route_through_device)
            router = namespace.start(
                ["./router", str(device.fileno())],
                log="router",
                env={"LOCKSTEP_FILE": f"/proc/self/fd/{memory.fileno()}"},
                pass_fds=(device.fileno(), memory.fileno()),
            )
            self._file = f"/proc/{router.pid}/fd/{memory.fileno()}"
        self.hosts: ctypes.Array[Host] = self._shared.hosts
        self.watched = {router: "router"}
        """The processes that must not end, with the names of their logs."""

    @property
    def now(self) -> float:
        return float(self._shared.now / 1e9)

    def connect(self, first: int, line: Line) -> range:
        """Connect the hosts from the number ``first`` on through one line, and return their numbers."""
        devices = range(first, first + line.devices)
        rates = line.up * BYTES_PER_MBIT, line.down * BYTES_PER_MBIT
        settings = line.delay * 1e6, *rates, line.queue * 1e6, line.loss * 1e6
        bucket = {
            "bucket": round(line.bucket.kilobytes * 1_000),
            "peak_up": round(line.bucket.peak_up * BYTES_PER_MBIT),
            "peak_down": round(line.bucket.peak_down * BYTES_PER_MBIT),
        }
        if line.carrier:
            router = HOSTS - line.carrier
            self.hosts[router] = Host(nat=line.nat, isolated=not line.is_branch, carrier=True)
            self.hosts[first] = Host(*map(round, settings), **bucket)
        else:
            router = FIRST_ROUTER + first if line.nat else 0
            self.hosts[router or first] = Host(*map(round, settings), nat=line.nat, isolated=line.is_isolated, **bucket)
        for device in devices:
            self.hosts[device].router = router
        return devices

    def prepare_tcp(self) -> None:
        """Turn off TCP's probes for a lost last packet, whose timer no route can set."""
        self.namespace.call(lambda: Path("/proc/sys/net/ipv4/tcp_early_retrans").write_text("0"))

    def enrol(self, slot: int, cores: int, host: int) -> dict[str, str]:
        """Return the environment of a process that has ``cores`` on the clock, which waits for it from now on.

        All TCP connections that the process opens use the line of ``host``.
        """
        self._shared.used[slot] = 1
        return {
            "LD_PRELOAD": str(self.namespace.directory / "clock.so"),
            "LOCKSTEP_FILE": self._file,
            "LOCKSTEP_SLOT": str(slot),
            "LOCKSTEP_CORES": str(cores),
            "LOCKSTEP_ADDRESS": address(host),
        }

    def cpu_seconds(self, slot: int) -> float:
        return float(self._shared.charged[slot] / 1e9)

    def overruns(self) -> int:
        """Count the packets that the emulation itself lost. Above 0, a measurement is distorted."""
        devices = self.namespace.call(Path("/proc/thread-self/net/dev").read_text)
        transmit_drops = devices.partition(f"{DEVICE}:")[2].split()[11]
        return int(self._shared.overruns) + int(transmit_drops)

    async def sleep(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def hurry(self, seconds: float) -> None:
        """Sleep through an idle time quickly. The steps keep their length, so round trips and timers are as usual."""
        usual = self._shared.speed
        self._shared.speed = IDLE_SPEED
        try:
            await self.sleep(seconds)
        finally:
            self._shared.speed = usual

    async def watch(self) -> None:
        """Raise FleetError once a process ends or hangs, because that stops the clock and every deadline on it."""
        stalled = 0
        while stalled < STALL_SECONDS:
            before = self.now
            await asyncio.sleep(1)
            stalled = stalled + 1 if self.now == before else 0
            for process, log in self.watched.items():
                if process.poll() is not None:
                    tail = self.namespace.read_log(log)[-LOG_TAIL_CHARS:]
                    raise FleetError(f"the {log} process ended with status {process.returncode}:\n{tail}")
        raise FleetError(f"a process has not returned to its event loop for {STALL_SECONDS} s")


@functools.cache
def _compile(*flags: str) -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "output")
        subprocess.run(["cc", "-O2", SOURCE, "-o", output, *flags], check=True)
        return output.read_bytes()


def _route_through_device() -> None:
    """Route the packets between all hosts through the TUN device, with the rules that broker/lab/wan.py explains."""
    commands = [
        "link set lo up",
        f"link set {DEVICE} txqueuelen {DEVICE_QUEUE_PACKETS} up",
        f"address add {address(HUB)}/32 dev {DEVICE}",
        f"route add local {SUBNET} dev {DEVICE} table local",
        f"route add {SUBNET} dev {DEVICE} table 77 {TCP_OPTIONS}",
        f"rule add priority 1 iif {DEVICE} lookup local",
        f"rule add priority 2 to {SUBNET} lookup 77",
        "rule add priority 3 lookup local",
        "rule delete priority 0",
    ]
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
