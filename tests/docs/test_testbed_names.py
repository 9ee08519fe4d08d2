"""The names that docs/uses/testbed.md tells a project to avoid when it includes the testbed."""

import re

import pytest

from tests.cli.processes import ROOT

pytestmark = pytest.mark.lint


def test_the_guide_lists_every_name_of_the_compose_file():
    compose = (ROOT / "docker-compose.yml").read_text()
    sections = re.findall(r"(?ms)^(services|networks|volumes|configs|secrets):(.*?)(?=^\w|\Z)", compose)
    taken = {section: sorted(re.findall(r"(?m)^  ([\w.-]+):", text)) for section, text in sections}
    guide = (ROOT / "docs/uses/testbed.md").read_text()
    table = guide.partition("| Names that are taken |")[2].partition("\n\n")[0]
    rows = [re.findall(r"`(.+?)`", line) for line in table.splitlines() if "`" in line]
    assert {section: names for section, *names in rows} == taken
