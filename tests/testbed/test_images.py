"""Error messages when the testbed cannot start: no Docker engine, no Compose, a port in use or a stale wheel."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from tests.testbed.testbed import BUILD_TIMEOUT, IMAGES, ROOT, Testbed, hide_wheels

pytestmark = pytest.mark.system


def test_a_missing_docker_engine_is_reported(tmp_path: Path) -> None:
    nowhere = {**os.environ, "DOCKER_HOST": f"unix://{tmp_path}/none.sock"}
    done = subprocess.run([IMAGES], env=nowhere, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (3, "")
    assert "no Docker engine is running, or this user may not use it" in done.stderr


def test_missing_compose_is_reported_with_install_instructions(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(AssertionError, match=r"docker-compose is not installed\. As root, type: apt-get install"):
        Testbed("nothing")


@pytest.mark.timeout(BUILD_TIMEOUT)  # the first on a machine makes the images
def test_a_port_that_is_taken_is_named(tmp_path: Path) -> None:
    """Compose's own message names the port, and docs/testbed.md says which variable changes it."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        bed = Testbed(f"brokerport{os.getpid()}")
        bed.env["PROMETHEUS_PORT"] = str(port)
        try:
            with pytest.raises(AssertionError, match=rf"127\.0\.0\.1:{port}.* address already in use"):
                bed.compose("up", "-d", "--no-build", "--no-deps", "prometheus")
        finally:
            bed.down()
    assert bed.leftovers() == []


@pytest.mark.timeout(BUILD_TIMEOUT)
def test_a_wheel_of_older_sources_is_refused(tmp_path: Path) -> None:
    shutil.copy(ROOT / "Dockerfile", tmp_path)
    for name in ("broker/new.py", "gossip_ext/old.rs", "pyproject.toml", "dist/one.whl"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    os.utime(tmp_path / "gossip_ext/old.rs", (1e9, 1e9))
    os.utime(tmp_path / "pyproject.toml", (1e9, 1e9))
    os.utime(tmp_path / "dist/one.whl", (1.1e9, 1.1e9))
    images = Testbed("nothing").env
    build = [
        "docker",
        "build",
        "--force-rm",
        "--target",
        "build",
        "--build-arg",
        f"BUILD_IMAGE={images['BUILD_IMAGE']}",
        ".",
    ]
    done = subprocess.run(build, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "broker/new.py is newer than dist/one.whl: rebuild the wheel or remove it" in done.stdout + done.stderr


def test_existing_wheels_are_hidden_and_restored(tmp_path: Path) -> None:
    (tmp_path / "theirs.whl").write_text("theirs")
    with hide_wheels(tmp_path):
        assert not list(tmp_path.glob("*.whl"))
        (tmp_path / "ours.whl").touch()
    assert [path.name for path in tmp_path.iterdir()] == ["theirs.whl"]
