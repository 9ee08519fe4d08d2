"""Writes the parts of pyproject.toml that the Dockerfile needs: ``python3 scripts/image_inputs.py DIRECTORY``.

``requirements.txt`` changes only with the dependencies, so that their layer survives other edits. If ``package`` does
not come from a wheel, it gets the metadata from which pip and ``broker --version`` learn what is installed.
"""

from __future__ import annotations

import shutil
import sys
import tomllib
from pathlib import Path


def main(inputs: Path) -> None:
    """Write the files into ``inputs``, from the project in the working directory."""
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    requirements = [*project["dependencies"], *project["optional-dependencies"]["redis"]]
    (inputs / "requirements.txt").write_text("\n".join(requirements) + "\n")
    if any((inputs / "package").glob("*.dist-info")):
        return
    lines = [
        "Metadata-Version: 2.4",
        f"Name: {project['name']}",
        f"Version: {project['version']}",
        f"License-Expression: {project['license']}",
        *(f"Requires-Dist: {one}" for one in project["dependencies"]),
    ]
    for extra, listed in project["optional-dependencies"].items():
        lines += [f"Provides-Extra: {extra}", *(f"Requires-Dist: {one}; extra == '{extra}'" for one in listed)]
    info = inputs / "package" / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info"
    (info / "licenses").mkdir(parents=True)
    (info / "METADATA").write_text("\n".join(lines) + "\n")
    for path in Path().glob("LICENSE*"):
        shutil.copy(path, info / "licenses")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
