"""Chooses TCP's congestion control on the emulated network, and finds out which one a server's connections have."""

from __future__ import annotations

import subprocess
from pathlib import Path

from broker.lab.wan import SUBNET, UNBOUND, Wan, address, run_ip
from broker.lab.wan_router import DEVICE

__all__ = ["congestion_control_at", "set_congestion_control"]

AVAILABLE = Path("/proc/sys/net/ipv4/tcp_available_congestion_control")


def set_congestion_control(wan: Wan, name: str) -> None:
    """Give all later connections between the hosts this congestion control. The machine's own setting stays."""
    # A namespace's sysctl accepts only what the machine allows to every user, and that may exclude Cubic.
    command = f"route change {SUBNET}.0/24 dev {DEVICE} src {address(UNBOUND)} table 77 congctl {name}"
    wan.namespace.call(lambda: run_ip([command]))


def congestion_control_at(wan: Wan, port: int) -> str:
    """Return the kernel's name for the congestion control of the connections that a server has accepted."""
    command = ["ss", "--no-header", "--tcp", "--info", "state", "established", f"sport = :{port}"]
    listed = wan.namespace.call(lambda: subprocess.run(command, capture_output=True, text=True, check=True))
    return ", ".join(sorted({*AVAILABLE.read_text().split()} & {*listed.stdout.split()}))
