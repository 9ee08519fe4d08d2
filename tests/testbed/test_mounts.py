"""Where SELinux confines containers, they can read a directory of the host only if its mount says so."""

import json
import os

import pytest

from tests.testbed.testbed import ROOT, current_compose, run

pytestmark = pytest.mark.system

CHOSEN = {"CHAOS_REPORTS": "/var/reports", "CHAOS_FILE": "/etc/scenarios.toml"}
"""Paths that a user has chosen. GUEST_FILE keeps its default, /dev/null."""
PROJECTS = {
    "testbed": ["docker-compose.yml", *sorted(ROOT.glob("examples/service/*.yml"))],
    "deployment": ["examples/deploy/docker-compose.yml"],
}


@pytest.mark.parametrize("project", PROJECTS)
def test_only_the_projects_own_directories_are_relabelled(project):
    files = [f"--file={file}" for file in PROJECTS[project]]
    env = os.environ | CHOSEN | {"HUB_HOST": "hub.example.org"}
    services = json.loads(run(current_compose(), *files, "--profile=*", "config", "--format=json", env=env))["services"]
    binds = [(name, one) for name in services for one in services[name].get("volumes", ()) if one["type"] == "bind"]
    assert binds
    for name, mount in binds:
        label = mount.get("bind", {}).get("selinux")
        if mount["source"] in ("/dev/null", *CHOSEN.values()):
            assert label is None, (name, mount)
            assert "label=disable" in services[name]["security_opt"], name
        else:
            assert label == "z", (name, mount)
