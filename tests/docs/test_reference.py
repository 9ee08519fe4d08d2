"""The generated pages in docs/reference/ match the code, and describe every command and option."""

from __future__ import annotations

import pytest

from scripts.reference import DIRECTORY, PAGES, commands_page

pytestmark = pytest.mark.lint


@pytest.mark.parametrize("name", PAGES)
def test_a_reference_page_is_up_to_date(name: str) -> None:
    assert (DIRECTORY / name).read_text(encoding="utf-8") == PAGES[name](), "run `make reference`"


def test_every_command_and_option_has_a_description() -> None:
    rows = [line.split(" | ") for line in commands_page().splitlines() if line.startswith("| ")]
    assert [cells[0] for cells in rows if not cells[1].strip(" |")] == []
