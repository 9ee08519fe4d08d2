"""The release packages: an sdist that builds without the checkout, and one small wheel with only the package."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from scripts.notices import NOTICES, lock_digest
from scripts.wheels import Repository, address_of, description
from tests.cli.processes import Running
from tests.install.environments import (
    check_installation,
    conda_python,
    install,
    is_oldest_python,
    lowest_versions,
    new_venv,
    pinned_test_tools,
    run_interpreter_tests,
)
from tests.ports import free_port

ROOT = Path(__file__).resolve().parent.parent
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
MAX_WHEEL_BYTES = 10 * 1024 * 1024
BUILD_TIMEOUT = 1200
"""Seconds for a test that may have to compile the crate, which takes minutes if the shared target directory is cold."""
REPOSITORY_URL = "https://git.example.org/team/broker"
CONSOLE = {path.relative_to(ROOT).as_posix() for path in (ROOT / "broker/hub/console/static").iterdir()}
WAN_ROUTER = "broker/lab/wan_router.c"
LINKED = "broker/lab/project/docker-compose.yml"
PACKED_TILL = """
import sys
from broker import Client, Spoke, keys, run

app = Spoke("till", secret=keys.load_or_create("till.key"))

@app.operation
def double(cents: int) -> int:
    return 2 * cents

async def main():
    async with app.running(sys.argv[1], http="127.0.0.1:0"), app.outbox("outbox.db") as outbox:
        outbox.add("sales", 1)
        await outbox.flush()
        assert await app.call("double", {"cents": 2}) == 4

run(main())
Client(sys.argv[1]).publish("sales", 2)
"""
TOOLS = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("sdist")
    subprocess.run(["maturin", "sdist", "--out", out], cwd=ROOT, env=TOOLS, check=True)
    [archive] = out.glob("*.tar.gz")
    return archive


@pytest.mark.slow
def test_sdist_holds_what_a_build_needs_and_no_more(sdist: Path) -> None:
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    needed = {"pyproject.toml", "README.md", "gossip_ext/Cargo.lock", "gossip_ext/src/lib.rs", "broker/py.typed"}
    assert sorted((needed | CONSOLE | {WAN_ROUTER, LINKED, NOTICES.name}) - names) == []
    assert sorted(name for name in names if name.startswith("tests/") or name.endswith((".so", ".pyc"))) == []


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The script builds from the sdist, checks with twine and auditwheel, and runs the demo in a new environment.

    With the development profile, it reuses the compiled dependencies. It must succeed without conda-forge's tools.
    """
    out = tmp_path_factory.mktemp("dist")
    command = [sys.executable, "-m", "scripts.wheels", "--repository", REPOSITORY_URL, "--profile=quick", "--out", out]
    subprocess.run(command, cwd=ROOT, env=without_toolchains(tmp_path_factory.mktemp("cache")), check=True)
    [built] = out.glob("*.whl")
    return built


def without_toolchains(folder: Path) -> dict[str, str]:
    """Return an environment with an empty cache and a micromamba that fails, so that nothing is cross-built."""
    (folder / "micromamba").write_text("#!/bin/sh\nexit 1\n")
    (folder / "micromamba").chmod(0o755)
    return os.environ | {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}", "XDG_CACHE_HOME": str(folder)}


@pytest.mark.slow
def test_asking_for_only_the_arm_wheel_fails_without_its_compilers(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "scripts.wheels", "--only=arm", "--out", tmp_path]
    done = subprocess.run(command, cwd=ROOT, env=without_toolchains(tmp_path), capture_output=True, text=True)
    assert done.returncode == 1
    assert "The wheel for 64-bit ARM was left out: " in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ("-m", "scripts.wheels", "--only=native", "--out"),
        ("-c", "import maturin, sys; maturin.build_wheel(sys.argv[1])"),
    ],
    ids=["make wheels", "pip install"],
)
def test_packages_are_compiled_with_link_time_optimisation(command: tuple[str, ...], tmp_path: Path) -> None:
    """A script in place of cargo records the command that would compile for minutes."""
    cargo, record = tmp_path / "cargo", tmp_path / "record"
    cargo.write_text(f'#!/bin/sh\n[ "$1" = rustc ] || exec cargo "$@"\necho "$@" >{record}\nexit 1\n')
    cargo.chmod(0o755)
    env = TOOLS | {"CARGO": str(cargo), "CARGO_TARGET_DIR": str(tmp_path / "target")}
    subprocess.run([sys.executable, *command, tmp_path], cwd=ROOT, env=env, check=False)
    [profile] = re.findall(r"--profile (\S+)", record.read_text())
    assert tomllib.loads((ROOT / "gossip_ext/Cargo.toml").read_text())["profile"][profile]["lto"] == "fat"


@pytest.mark.system
@pytest.mark.timeout(BUILD_TIMEOUT)
def test_make_wheels_builds_packages_that_pypi_accepts(wheel: Path) -> None:
    [sdist] = wheel.parent.glob("*.tar.gz")
    assert "-cp311-abi3-manylinux_" in wheel.name
    assert wheel.stat().st_size < MAX_WHEEL_BYTES
    with zipfile.ZipFile(wheel) as archive, tarfile.open(sdist) as source:
        names, metadata = archive.namelist(), archive.read(f"iroh_broker-{VERSION}.dist-info/METADATA").decode()
        assert source.extractfile(f"iroh_broker-{VERSION}/PKG-INFO").read().decode() == metadata
    assert {name.partition("/")[0] for name in names} == {"broker", f"iroh_broker-{VERSION}.dist-info"}
    assert {"broker/_gossip_ext.abi3.so", "broker/_gossip_ext.pyi", "broker/py.typed", *CONSOLE} <= set(names)
    assert {WAN_ROUTER, LINKED, f"iroh_broker-{VERSION}.dist-info/licenses/{NOTICES.name}"} <= set(names)
    assert f"Project-URL: Source, {REPOSITORY_URL}\n" in metadata
    assert f"]({REPOSITORY_URL}/blob/" in metadata


@pytest.mark.system
@pytest.mark.timeout(BUILD_TIMEOUT)
def test_the_wheel_works_with_the_lowest_versions_of_its_dependencies(wheel: Path, tmp_path: Path) -> None:
    python = new_venv(tmp_path / "environment")
    install(python, wheel.as_uri(), *(f"{name}=={version}" for name, version in lowest_versions().items()))
    check_installation(python, tmp_path)


@pytest.mark.system
@pytest.mark.timeout(BUILD_TIMEOUT)
@pytest.mark.extended
def test_the_wheel_works_on_the_newest_python_with_the_newest_dependencies(wheel: Path, tmp_path: Path) -> None:
    python = conda_python(tmp_path / "environment")
    install(python, wheel.as_uri(), *pinned_test_tools())
    check_installation(python, tmp_path)
    run_interpreter_tests(python, tmp_path / "tests")


@pytest.mark.system
@pytest.mark.timeout(BUILD_TIMEOUT)
@pytest.mark.extended
def test_pyinstaller_packs_a_till_without_flags(wheel: Path, tmp_path: Path) -> None:
    python = new_venv(tmp_path / "environment")
    install(python, wheel.as_uri(), "pyinstaller")
    clean = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    (tmp_path / "till.py").write_text(PACKED_TILL)
    subprocess.run([python, "-m", "PyInstaller", "till.py"], cwd=tmp_path, env=clean, check=True)
    address = f"127.0.0.1:{free_port()}"
    options = "--open", "--data", str(tmp_path / "hub-data"), "--http", address, "--json"
    with Running("hub", *options, errors=tmp_path / "errors") as hub:
        for ticket in hub.row()["ticket"], f"ws://{address}/ws":
            subprocess.run([tmp_path / "dist/till/till", ticket], cwd=tmp_path, env=clean, check=True)


@pytest.mark.lint
def test_the_licence_notices_are_those_of_the_locked_crates() -> None:
    assert lock_digest() in NOTICES.read_text("utf-8")[:500], "Cargo.lock has changed: run `make notices`"


def test_an_image_that_is_built_without_a_wheel_gets_the_licence_notices(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "scripts/image_inputs.py", tmp_path], cwd=ROOT, check=True)
    assert list(tmp_path.glob(f"package/*.dist-info/licenses/{NOTICES.name}"))


def test_ci_runs_the_whole_suite_on_the_oldest_python() -> None:
    assert is_oldest_python() or not os.environ.get("CI")


@pytest.mark.parametrize("repository", [Repository(REPOSITORY_URL, "abc"), None])
def test_the_description_has_no_relative_link(repository: Repository | None) -> None:
    assert re.findall(r"\]\((?!https://|#).*", description((ROOT / "README.md").read_text(), repository)) == []


def test_links_lead_to_the_commit_or_become_text() -> None:
    same = " `a[b](c)` [up](#up) [far](https://example.org)\n```\nd[e](f)\n```"
    text = "[![p](docs/images/calls.png)](docs/) [`g`](docs/start/concepts.md#glossary)" + same
    assert description(text, None) == " `g`" + same
    assert description(text, Repository(REPOSITORY_URL, "abc")) == (
        f"[![p]({REPOSITORY_URL}/raw/abc/docs/images/calls.png)]({REPOSITORY_URL}/tree/abc/docs/) "
        f"[`g`]({REPOSITORY_URL}/blob/abc/docs/start/concepts.md#glossary){same}"
    )
    for broken in ("[a](docs/none.md)", '<img src="docs/images/calls.png">', "[a]: docs/start/concepts.md"):
        with pytest.raises(SystemExit, match="README"):
            description(broken, None)


@pytest.mark.parametrize(
    ("given", "remote", "address"),
    [
        ("", "", None),
        ("", "../broker.git", None),
        ("", "git@inside.example.org:a/b.git", None),
        ("", "git@github.com:a/b.git", "https://github.com/a/b"),
        ("", "https://me:token@gitlab.com/a/b/c", "https://gitlab.com/a/b/c"),
        (f"{REPOSITORY_URL}.git/", "git@github.com:a/b.git", REPOSITORY_URL),
    ],
)
def test_the_address_is_explicit_or_from_a_public_remote(given: str, remote: str, address: str | None) -> None:
    assert address_of(given, remote) == address
