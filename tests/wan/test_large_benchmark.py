"""The large rows of the benchmark ``transfer`` run at a small size, and notice a wrong file or a fallback to events."""

import random
import subprocess
import zipfile

import pytest

from benchmarks import fleet, report
from benchmarks.delivery import describe_errors
from benchmarks.transfer import images
from benchmarks.transfer import measure as transfer
from benchmarks.transfer.servers import HubServer, TorrentServer
from benchmarks.transfer.spoke_worker import path_of

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(180)]


async def measure(directory, row, *systems, scale=0.01):
    plan = fleet.Plan("transfer", [row], [], systems, 1, scale)
    figures = []
    transfer.check(plan)
    await transfer.measure(plan, directory, figures.append, print)
    return figures


async def test_a_further_receiver_gets_its_copy_from_the_hub(tmp_path):
    ours, torrent = await measure(tmp_path, "gigabit", "ours", "libtorrent")
    for figure in (ours, torrent):
        assert describe_errors(figure) == ""
        assert 1 < figure["hub_copies"] < 2
        assert 1 < figure["further_hub_copies"] < 2
    assert ours["sender_mb"] > ours["size"] / 1e6
    idle = ours | dict.fromkeys(["cpu_busy", "hub_busy", "receiver_busy", "router_busy"], 0.5)
    table = report.markdown([report.machine(), idle, idle | {"hub_busy": 0.95}])
    assert "| exchange | no | ok |" in table
    assert "| exchange | hub 95% | ok |" in table


@pytest.mark.parametrize(
    ("row", "least_mb", "most_mb"), [("whole-image", 1, 2), ("image", 0, 0.5), ("release", 0, 0.5)]
)
async def test_an_image_is_made_from_a_wheel_and_sent_beside_rsync(tmp_path, monkeypatch, row, least_mb, most_mb):
    for version in ("1", "2"):
        with zipfile.ZipFile(tmp_path / f"sample-{version}-py3-none-any.whl", "w") as wheel:
            wheel.writestr("data", random.Random(0).randbytes(1_000_000))
            wheel.writestr("version", version)
            info = f"sample-{version}.dist-info"
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: sample\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\n")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(images, "OLD", "sample==1")
    monkeypatch.setattr(images, "NEW", "sample==2")
    monkeypatch.setattr(images, "IMAGE_BYTES", 4 << 20)
    figures = await measure(tmp_path, row, "ours", scale=1)
    assert [(one["system"], describe_errors(one)) for one in figures] == [("ours", ""), ("rsync", "")]
    assert all(least_mb < one["down_mb"] < most_mb for one in figures)
    assert 1 < figures[0]["sender_mb"] < 2  # the upload has crossed the publisher's line
    assert read_from_image(images.image_of(images.NEW), "version") == b"2"


def read_from_image(image, name):
    return subprocess.check_output(["debugfs", "-R", f"cat {name}", image])


async def test_wrong_files_of_both_receivers_count_as_missing(tmp_path, monkeypatch):
    async def wait_and_damage(self, hosts, until):
        times = await wait(self, hosts, until)
        with next(tmp_path.glob(f"*/{path_of(hosts[0])}")).open("r+b") as file:
            file.write(b"wrong")
        return times

    wait = TorrentServer.wait
    monkeypatch.setattr(TorrentServer, "wait", wait_and_damage)
    figures = await measure(tmp_path, "gigabit", "libtorrent")
    assert describe_errors(figures[0]) == "2 missing"
    assert "| unfinished |" in report.markdown([report.machine(), *figures])


async def test_a_file_that_travels_as_events_fails_the_run(tmp_path, monkeypatch):
    async def remove_and_count_events(server):
        return await remove(server) | {"events": 1}

    remove = HubServer.remove_receivers
    monkeypatch.setattr(HubServer, "remove_receivers", remove_and_count_events)
    (figure,) = await measure(tmp_path, "gigabit", "ours")
    assert figure["travelled_by"] == "exchange and events"
    assert describe_errors(figure) == "the file did not travel by exchange alone"
