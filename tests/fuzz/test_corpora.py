"""Replays every committed fuzz input without atheris, and checks that the corpora find the bugs of mutations.py."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.fuzz.mutations import FAULTS
from tests.fuzz.targets import TARGETS

CORPUS: Final = Path(__file__).with_name("corpus")
INPUTS: Final = sorted((file.parent.name, file.name) for file in CORPUS.glob("*/*"))
MAX_FILES, MAX_BYTES = 400, 500_000


def test_every_target_has_a_corpus_and_all_of_them_are_small() -> None:
    assert {target for target, _ in INPUTS} == TARGETS.keys()
    assert len(INPUTS) <= MAX_FILES
    assert sum((CORPUS / target / name).stat().st_size for target, name in INPUTS) <= MAX_BYTES


@pytest.mark.slow
@pytest.mark.parametrize(("target", "name"), INPUTS, ids=["-".join(one) for one in INPUTS])
def test_no_input_of_the_corpus_fails(target: str, name: str) -> None:
    TARGETS[target]((CORPUS / target / name).read_bytes())


@pytest.mark.parametrize(("target", "fault"), FAULTS, ids=["-".join(one) for one in FAULTS])
def test_the_corpus_finds_a_fault(target: str, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failure means that the committed inputs no longer reach the same code. After a change to a model or the hub, a
    minute of ``make fuzz`` usually finds a new input that does."""
    monkeypatch.setattr(*FAULTS[target, fault])
    for file in sorted(CORPUS.joinpath(target).iterdir(), key=lambda file: file.name != f"kept-{fault}"):
        try:
            TARGETS[target](file.read_bytes())
        except Exception:
            return
    pytest.fail("every input passes")
