"""Peers that go silent just after the handshake do not crash the hub."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.cli.processes import ROOT, environment

pytestmark = pytest.mark.slow


def test_a_hub_survives_peers_that_go_silent_after_the_handshake() -> None:
    """QUIC probes a silent peer with tiny packets that repeat unacknowledged frames. If those include ACK_FREQUENCY,
    noq-proto 1.4.0 writes past the end of the packet and the process aborts (docs/decisions/0005)."""
    ended = subprocess.run(
        [sys.executable, "-m", "tests.faults.silent_peers"],
        capture_output=True, text=True, timeout=55, check=False, cwd=ROOT, env=environment(),
    )  # fmt: skip
    assert ended.returncode == 0, ended.stderr[:4_000]
    assert "panicked" not in ended.stderr, ended.stderr[:4_000]
