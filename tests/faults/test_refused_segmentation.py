"""Events and files pass where the kernel refuses segmented UDP sends, which refuse_segmentation.c emulates."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.hub_process import hub_process

pytestmark = pytest.mark.slow

SPOKE = """
import os, sys
from pathlib import Path
from broker import connect, run

async def event(spoke):
    text = os.urandom(50_000).hex()
    async with spoke.subscribe("report", carrier="stream") as events:
        await spoke.publish("report", text, confirm=True)
        assert (await anext(events)).detail == text

async def file(spoke):
    Path("sent").write_bytes(os.urandom(2_000_000))
    await spoke.send_file("firmware", "sent")
    await spoke.receive_file("firmware", "received")
    assert Path("received").read_bytes() == Path("sent").read_bytes()

async def main():
    async with connect(sys.argv[1]) as spoke:
        await globals()[sys.argv[2]](spoke)
        assert spoke.counts()["connects"] == 1, "the first connection has stalled"

run(main())
"""
"""Sends random bytes, which do not shrink to one packet, to the hub and gets them back."""


@pytest.fixture
def library(tmp_path):
    source, built = Path(__file__).with_name("refuse_segmentation.c"), tmp_path / "refuse.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", built, source], check=True)
    return built


@pytest.mark.parametrize("payload", ["event", "file"])
@pytest.mark.parametrize("side", ["spoke", "hub"])
async def test_a_connection_goes_on_with_single_packets(side, payload, library, tmp_path):
    refused = tmp_path / "refused"
    variables = {"hub": {}, "spoke": {}} | {side: {"LD_PRELOAD": str(library), "REFUSED_FILE": str(refused)}}
    async with hub_process(tmp_path / "hub", env=variables["hub"]) as (_, ready):
        command = [sys.executable, "-c", SPOKE, ready["ticket"], payload]
        env = os.environ | variables["spoke"]
        await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, env=env, timeout=40, check=True)
    assert refused.exists(), "no send was segmented, so nothing was tested"
