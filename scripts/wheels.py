"""``make wheels`` builds an sdist and manylinux wheels for PyPI, checks them and copies them to dist/.

The wheel for this machine is also installed and run. The one for 64-bit ARM is cross-built with tools from conda-forge,
and is left out if they cannot be installed.

PyPI shows the README without the repository's files, so the packages get a README whose links point to this commit in
the public repository. If no repository is known, such links become plain text and such images are removed.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parent.parent
TOOLS = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}

ARM_TARGET = "aarch64-unknown-linux-gnu"
ARM_PACKAGES = "rust=1.94", f"rust-std-{ARM_TARGET}=1.94", "gcc_impl_linux-aarch64=14", "sysroot_linux-aarch64=2.28"
"""The cross-compilers. The sysroot's version is the oldest glibc that the wheel runs on."""
ARM_HOME = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "iroh-broker/arm"

ADDRESS = re.compile(r"(https://[\w.:-]+(?:/[\w.-]+?)+)(?:\.git)?/?")
PUBLIC_REMOTE = re.compile(r"(?:\w+://)?(?:[^/]*@)?(git(?:hub|lab)\.com)(?::\d+(?=/.+/))?[:/](.+)")
"""Matches remotes on GitHub and GitLab. Any other host may be private, so its name is published only on request."""
LINK = re.compile(
    r"(?P<ticks>`+).*?(?P=ticks)"  # code is left unchanged
    r"|(?P<picture>!?)\[(?P<text>(?:[^][]|\[[^][]*\])*)\]\((?P<to>[^\s)]+)(?P<title>[^)]*)\)",
    re.DOTALL,
)
RELATIVE = r"(?![a-z]+:|#)"


class Repository(NamedTuple):
    """A commit in a public repository. URLs follow GitHub's layout, or GitLab's if the host name contains "gitlab"."""

    address: str
    commit: str

    def page(self, path: str) -> str:
        return f"{self.address}/{'-/' if 'gitlab' in self.address.split('/')[2] else ''}{path}"

    def file(self, path: str, *, raw: bool = False) -> str:
        kind = "raw" if raw else "tree" if (ROOT / path).is_dir() else "blob"
        return self.page(f"{kind}/{self.commit}/{path}")

    def urls(self) -> dict[str, str]:
        files = {"Documentation": self.file("docs/README.md"), "Changelog": self.file("CHANGELOG.md")}
        return {"Source": self.address, **files, "Issues": self.page("issues")}


def address_of(given: str, remote: str) -> str | None:
    """Return the repository's URL: ``given`` if set, else a public ``remote`` without its credentials, else None."""
    if not given and (public := PUBLIC_REMOTE.fullmatch(remote)):
        given = f"https://{public[1]}/{public[2]}"
    if not given:
        return None
    if not (address := ADDRESS.fullmatch(given)):
        sys.exit("REPOSITORY must have the form https://HOST/OWNER/NAME, without credentials")
    return address[1]


def description(markdown: str, repository: Repository | None) -> str:
    """Return the README for PyPI, with relative links made absolute or removed. Exit if a link is broken."""

    def link(found: re.Match[str]) -> str:
        if found["ticks"]:
            return found[0]
        text, to = description(found["text"], repository), found["to"]
        if re.match(RELATIVE, to):
            if not (ROOT / unquote(to.partition("#")[0])).exists():
                sys.exit(f"README.md links to {to}, which does not exist")
            if repository is None:
                return "" if found["picture"] else text
            to = repository.file(to, raw=bool(found["picture"]))
        return f"{found['picture']}[{text}]({to}{found['title']})"

    others = rf"""(?:\b(?:src|srcset|href)=["']|^\[[^]]+\]: +){RELATIVE}\S+"""
    if other := re.search(others, LINK.sub("", markdown), re.MULTILINE):
        sys.exit(f"README.md: {other[0]} would be a broken link on PyPI; write it as [text](path) or ![text](path)")
    return LINK.sub(link, markdown)


def run(*command: str | Path, cwd: Path, env: dict[str, str] = TOOLS) -> None:
    if status := subprocess.run(command, cwd=cwd, env=env, check=False).returncode:
        sys.exit(f"{' '.join(map(str, command))} failed with exit status {status}")


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()


def source(folder: Path, repository: Repository | None) -> Path:
    """Unpack an sdist into ``folder``, add the PyPI description and the project URLs, and return its directory."""
    run("maturin", "sdist", "--out", folder, cwd=ROOT)
    [sdist] = folder.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(folder, filter="data")
    tree = folder / sdist.name.removesuffix(".tar.gz")
    (tree / "PKG-INFO").unlink()
    for path in tree.rglob("*"):
        path.touch()  # cargo compares timestamps, and would otherwise reuse another checkout's build
    (tree / "README.md").write_text(description((ROOT / "README.md").read_text(), repository))
    if repository is not None:
        with (tree / "pyproject.toml").open("a") as project:
            project.writelines(
                ["\n[project.urls]\n", *(f'{key} = "{url}"\n' for key, url in repository.urls().items())]
            )
    return tree


def install_arm_tools() -> str | None:
    """Install the cross-compilers unless they are there already. Return the reason if that is not possible."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        return "it is cross-built only on x86-64 Linux"
    stamp, wanted = ARM_HOME / "tools/installed", " ".join(ARM_PACKAGES)
    if stamp.exists() and stamp.read_text() == wanted:
        return None
    if shutil.which("micromamba") is None:
        return "its compilers come from conda-forge; put micromamba on PATH (no root is needed)"
    print(f"Installing {wanted} into {stamp.parent}", flush=True)
    create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
    if subprocess.run([*create, "--prefix", stamp.parent, *ARM_PACKAGES], check=False).returncode:
        return "micromamba could not install its compilers from conda-forge; see the error above"
    for specs in stamp.parent.glob("lib/gcc/aarch64-*/*/specs"):
        specs.unlink()  # it only adds an RPATH, with which the wheel would load libraries from this directory's path
    stamp.write_text(wanted)
    return None


def arm_environment() -> dict[str, str]:
    """Return the variables with which maturin builds for ARM."""
    return TOOLS | {
        "PATH": f"{ARM_HOME / 'tools/bin'}{os.pathsep}{TOOLS['PATH']}",
        "CARGO_BUILD_TARGET": ARM_TARGET,
        # The Makefile reads pyo3's configuration from the usual directory, and must not find the one for ARM there.
        "CARGO_TARGET_DIR": str(ARM_HOME / "target"),
        "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER": "aarch64-conda-linux-gnu-gcc",
        "CC_aarch64_unknown_linux_gnu": "aarch64-conda-linux-gnu-gcc",
        "AR_aarch64_unknown_linux_gnu": "aarch64-conda-linux-gnu-ar",
    }


def build_wheel(tree: Path, built: Path, profile: str, env: dict[str, str]) -> Path:
    """Build a wheel from ``tree`` into the new directory ``built``, and check it."""
    checks = "--compatibility=pypi", "--auditwheel=check"
    run("maturin", "build", "--profile", profile, *checks, "--out", built, cwd=tree, env=env)
    [wheel] = built.glob("*.whl")
    run("twine", "check", "--strict", wheel, cwd=built)
    run("auditwheel", "show", wheel, cwd=built)
    return wheel


def run_demo(wheel: Path, folder: Path) -> None:
    venv = folder / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", venv, cwd=folder)
    run(sys.executable, "-m", "pip", "--python", venv, "install", "--quiet", "--no-compile", wheel, cwd=folder)
    run(venv / "bin/broker", "demo", "--spokes", "1", "--seconds", "1", cwd=folder)


def build(out: Path, repository: Repository | None, profile: str, only: str | None) -> None:
    """Build the packages. Each is copied as soon as it is checked, so a failed cross-build leaves the others."""
    out.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory() as name:
        folder = Path(name)
        tree, copied, obstacle = source(folder, repository), [], None
        if only != "arm":
            wheel = build_wheel(tree, folder / "native", profile, TOOLS)
            run_demo(wheel, folder)
            run("maturin", "sdist", "--out", folder / "sdist", cwd=tree)
            [sdist] = (folder / "sdist").iterdir()
            run("twine", "check", "--strict", sdist, cwd=folder)
            copied += [shutil.copy(sdist, out), shutil.copy(wheel, out)]
        if only == "arm" or (only is None and platform.machine() != "aarch64"):
            obstacle = install_arm_tools()
            if obstacle is None:
                copied.append(shutil.copy(build_wheel(tree, folder / "arm", profile, arm_environment()), out))
    print(*copied, sep="\n")
    if obstacle is not None:
        print(f"The wheel for 64-bit ARM was left out: {obstacle}.", file=sys.stderr)
    if not copied:
        sys.exit(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repository", default="", help="public URL of the repository; default: the remote origin")
    parser.add_argument("--out", type=Path, default=ROOT / "dist")
    parser.add_argument("--profile", default="release", help="cargo's profile; publish only the default, release")
    parser.add_argument("--only", choices=("native", "arm"), help="build only this wheel; native includes the sdist")
    args = parser.parse_args()
    address = address_of(args.repository, git("remote", "get-url", "origin"))
    repository = Repository(address, git("rev-parse", "HEAD") or "HEAD") if address else None
    build(args.out, repository, args.profile, args.only)
    if address is None:
        print("Built without project URLs, file links and images. Set REPOSITORY=https://HOST/OWNER/NAME to add them.")
    elif not git("branch", "--remotes", "--contains", "HEAD"):
        print(f"The description's links work once this commit is pushed to {address}.")


if __name__ == "__main__":
    main()
