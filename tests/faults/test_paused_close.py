"""A close code arrives although the process pauses between the end of the peer's stream and its close."""

import os
import signal
import subprocess
import sys
import time

import pytest

from tests.cli.processes import ROOT, TIMEOUT

PAUSE_SECONDS = 1.2
"""Longer than a close waits for the acknowledgement of its stream's end."""
PROGRAM = """
import asyncio, signal
from broker.targets import CLOSE
from tests.targets.rig import EventRecorder, our_link

async def main():
    async with our_link() as link:
        closes = EventRecorder(link.spoke, CLOSE)
        await asyncio.sleep(0.1)  # QUIC then delays its next acknowledgement, by up to 25 ms
        closing = asyncio.create_task(link.hub.close(24, "malformed"))
        await asyncio.sleep(0.005)
        signal.raise_signal(signal.SIGSTOP)
        [close] = await closes.wait_for()
        await closing
        print(close.detail.code)

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_pause_does_not_turn_a_close_code_into_a_normal_close():
    with subprocess.Popen([sys.executable, "-c", PROGRAM], cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        time.sleep(PAUSE_SECONDS)
        process.send_signal(signal.SIGCONT)
        assert process.communicate(timeout=TIMEOUT)[0] == "24\n"
