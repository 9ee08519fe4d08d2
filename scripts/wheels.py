"""``make wheels`` builds an sdist and a manylinux wheel for PyPI. It checks, installs and runs them, then copies them
to dist/.

PyPI shows the README without the repository's files, so the packages get a README whose links point to this commit in
the public repository. If no repository is known, such links become plain text and such images are removed.
"""

from __future__ import annotations

import argparse
import os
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
        files = {"Documentation": self.file("docs/concepts.md"), "Changelog": self.file("CHANGELOG.md")}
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


def run(*command: str | Path, cwd: Path) -> None:
    if status := subprocess.run(command, cwd=cwd, env=TOOLS, check=False).returncode:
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


def build(out: Path, repository: Repository | None, profile: str) -> None:
    with TemporaryDirectory() as name:
        folder = Path(name)
        tree, built, venv = source(folder, repository), folder / "built", folder / "venv"
        run("maturin", "sdist", "--out", built, cwd=tree)
        checks = "--compatibility=pypi", "--auditwheel=check"
        run("maturin", "build", "--profile", profile, *checks, "--out", built, cwd=tree)
        [wheel] = built.glob("*.whl")
        run("twine", "check", "--strict", *built.iterdir(), cwd=folder)
        run("auditwheel", "show", wheel, cwd=folder)
        run(sys.executable, "-m", "venv", "--without-pip", venv, cwd=folder)
        run(sys.executable, "-m", "pip", "--python", venv, "install", "--quiet", "--no-compile", wheel, cwd=folder)
        run(venv / "bin/broker", "demo", "--spokes", "1", "--seconds", "1", cwd=folder)
        shutil.copytree(built, out, dirs_exist_ok=True)
        print(*(out / path.name for path in sorted(built.iterdir())), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repository", default="", help="public URL of the repository; default: the remote origin")
    parser.add_argument("--out", type=Path, default=ROOT / "dist")
    parser.add_argument("--profile", default="release", help="cargo's profile; publish only the default, release")
    args = parser.parse_args()
    address = address_of(args.repository, git("remote", "get-url", "origin"))
    build(args.out, Repository(address, git("rev-parse", "HEAD") or "HEAD") if address else None, args.profile)
    if address is None:
        print("Built without project URLs, file links and images. Set REPOSITORY=https://HOST/OWNER/NAME to add them.")
    elif not git("branch", "--remotes", "--contains", "HEAD"):
        print(f"The description's links work once this commit is pushed to {address}.")


if __name__ == "__main__":
    main()
