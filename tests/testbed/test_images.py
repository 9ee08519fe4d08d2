"""Building the image, and the errors when the testbed cannot start: no Docker engine or Compose, or a port in use."""

from __future__ import annotations

import os
import platform
import re
import shutil
import socket
import subprocess
import uuid
import zipfile
from pathlib import Path

import pytest

from broker import _gossip_ext
from broker.version import VERSION
from tests.testbed.testbed import BUILD_TIMEOUT, IMAGES, ROOT, Testbed, built_images, hide_wheels, run

pytestmark = pytest.mark.system


def test_a_missing_docker_engine_is_reported(tmp_path: Path) -> None:
    nowhere = {**os.environ, "DOCKER_HOST": f"unix://{tmp_path}/none.sock"}
    done = subprocess.run([IMAGES], env=nowhere, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (3, "")
    assert "no Docker engine is running, or this user may not use it" in done.stderr


def test_missing_compose_is_reported_with_install_instructions(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(AssertionError, match=r"docker-compose is not installed\. As root, type: apt-get install"):
        Testbed("nothing", old=True)


@pytest.mark.timeout(BUILD_TIMEOUT)  # the first on a machine makes the images
def test_a_port_that_is_taken_is_named(tmp_path: Path) -> None:
    """Compose's own message names the port, and docs/uses/testbed.md says which variable changes it."""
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
    wheel = f"dist/one_{platform.machine()}.whl"
    for name in ("broker/new.py", "gossip_ext/old.rs", "pyproject.toml", wheel):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    os.utime(tmp_path / "gossip_ext/old.rs", (1e9, 1e9))
    os.utime(tmp_path / "pyproject.toml", (1e9, 1e9))
    os.utime(tmp_path / wheel, (1.1e9, 1.1e9))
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
    assert f"broker/new.py is newer than {wheel}: rebuild the wheel or remove it" in done.stdout + done.stderr


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a copy of the files that the image is built from, without a wheel."""
    for name in ("broker", "gossip_ext", "scripts"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("target", "fuzz", "*.so", "*.pyc"))
    for name in ("Dockerfile", ".dockerignore", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


@pytest.fixture
def build():
    """Return a function that builds an image with the classic builder, and returns its tag and the commands that were
    run and not taken from the cache. The images are removed after the test."""
    images, tags = built_images(), []
    arguments = [f"--build-arg={name}={images[name]}" for name in ("BASE_IMAGE", "BUILD_IMAGE")]

    def build(context: Path, *options: str) -> tuple[str, str]:
        tag = f"brokerbuild{os.getpid()}:{len(tags)}"
        command = ["docker", "build", "--force-rm", "--tag", tag, *arguments, *options, str(context)]
        output = run(*command, env={**os.environ, "DOCKER_BUILDKIT": "0"})
        tags.append(tag)
        return tag, "\n".join(re.findall(r"^Step \S+ : RUN (.*)\n ---> Running in", output, re.MULTILINE))

    yield build
    for tag in reversed(tags):
        run("docker", "image", "rm", tag)


@pytest.mark.timeout(BUILD_TIMEOUT)
@pytest.mark.extended
def test_only_a_rust_edit_compiles_rust_again(checkout: Path, build) -> None:
    """The stand-in base image has no Rust, so a script in place of cargo delivers the extension that the tests use."""
    unique = uuid.uuid4().hex  # Docker's cache keeps the intermediate stages of earlier runs of this test
    (tools := checkout / "gossip_ext/stand-in").mkdir()
    shutil.copy(_gossip_ext.__file__, tools / "extension")
    script = "test -f build.rs && install -D /usr/local/bin/extension /target/release/lib_gossip_ext.so"
    (tools / "cargo").write_text(f"#!/bin/sh\ntest -f Cargo.lock -a -f src/lib.rs && {script}  # {unique}\n")
    (tools / "cargo").chmod(0o755)
    dockerfile, stage = checkout / "Dockerfile", " AS extension\n"
    dockerfile.write_text(dockerfile.read_text().replace(stage, f"{stage}COPY gossip_ext/stand-in /usr/local/bin/\n"))
    assert "cargo rustc" in build(checkout, "--target", "extension")[1]

    for name in ("broker/version.py", "README.md", "pyproject.toml"):
        with (checkout / name).open("a") as file:
            file.write(f"VERSION += ' {unique}'\n" if name.endswith(".py") else "# edited\n")
    tag, commands = build(checkout)
    assert "compileall" in commands
    assert re.findall(r"cargo rustc|-r /requirements.txt|apt-get", commands) == []
    assert run("docker", "run", "--rm", tag, "--version") == f"broker {VERSION} {unique}\n"

    with (checkout / "gossip_ext/src/lib.rs").open("a") as file:
        file.write("// edited\n")
    assert "cargo rustc" in build(checkout, "--target", "extension")[1]


@pytest.mark.timeout(BUILD_TIMEOUT)
@pytest.mark.extended
def test_the_newest_wheel_for_this_processor_is_installed(checkout: Path, build) -> None:
    (checkout / "dist").mkdir()
    here = platform.machine()
    for version, machine, time in (("1", here, 4e9), ("2", here, 4.1e9), ("3", here, 1e9), ("4", "s390x", 4.2e9)):
        path = checkout / f"dist/iroh_broker-{version}-py3-none-linux_{machine}.whl"
        info = f"iroh_broker-{version}.dist-info"
        with zipfile.ZipFile(path, "w") as wheel:
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: iroh-broker\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
            wheel.writestr(f"{info}/RECORD", "")
        os.utime(path, (time, time))
    tag, _ = build(checkout, "--target", "sources")
    assert run("docker", "run", "--rm", tag, "ls", "/inputs/package") == "iroh_broker-2.dist-info\n"


@pytest.mark.timeout(BUILD_TIMEOUT)
@pytest.mark.extended
def test_pip_installs_into_a_derived_image(tmp_path: Path, build) -> None:
    (tmp_path / "requirements.txt").write_text("humanize\niroh-broker[redis]\n")
    steps = "COPY requirements.txt .\nRUN pip install -r requirements.txt\n"
    (tmp_path / "Dockerfile").write_text(f"FROM {built_images()['BROKER_IMAGE']}\n{steps}")
    (tmp_path / "requirements.txt").chmod(0o644)
    tag, _ = build(tmp_path)
    python = ["docker", "run", "--rm", "--user", "1234", "--entrypoint", "python3", tag]
    assert run(*python, "-c", "import humanize, broker; print(broker.__file__)") == "/opt/broker/broker/__init__.py\n"


def test_existing_wheels_are_hidden_and_restored(tmp_path: Path) -> None:
    (tmp_path / "theirs.whl").write_text("theirs")
    with hide_wheels(tmp_path):
        assert not list(tmp_path.glob("*.whl"))
        (tmp_path / "ours.whl").touch()
    assert [path.name for path in tmp_path.iterdir()] == ["theirs.whl"]
