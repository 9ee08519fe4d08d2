"""Run one fuzz target under atheris: ``python -m tests.fuzz.drive TARGET [libFuzzer's flags and folders]``.

``python -m tests.fuzz`` starts this module, the only one that needs atheris (dependency group ``fuzz``).
"""

from __future__ import annotations

import importlib
import sys
from typing import Any


def main() -> None:
    atheris: Any = importlib.import_module("atheris")
    name, *flags = sys.argv[1:]
    # Measure coverage of the code under test only.
    with atheris.instrument_imports(include=["broker.protocol", "broker.hub"]):
        targets = importlib.import_module("tests.fuzz.targets").TARGETS
    # When merging, libFuzzer starts new processes with the first argument as their command.
    atheris.Setup([f"{sys.executable} -m tests.fuzz.drive {name}", *flags], targets[name])
    atheris.Fuzz()


if __name__ == "__main__":
    main()
