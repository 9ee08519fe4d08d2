"""Fuzz each target for a limited time, one after another, and print a summary. ``make fuzz`` installs the tools.

Python targets run under atheris and the extension's decoders under cargo-fuzz. Finally the Hypothesis tests run with
many more examples than usual. New inputs go to .fuzz/corpus, and failing ones to .fuzz/crashes.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.fuzz.targets import TARGETS

ROOT: Final = Path(__file__).resolve().parents[2]
WORK: Final = ROOT / ".fuzz"
COMMITTED: Final = Path(__file__).with_name("corpus")
DICTIONARY: Final = Path(__file__).with_name("words.dict")
CRATE: Final = ROOT / "gossip_ext/fuzz"
IN_RUST: Final = {"extension": "frames", "batches": "batches", "uploads": "uploads"}
"""The targets that run under cargo-fuzz, each with its committed corpus, which a Python target also reads."""
HYPOTHESIS: Final = "hypothesis"
NAMES: Final = (*dict.fromkeys((*TARGETS, *IN_RUST, HYPOTHESIS)),)
KEPT: Final = "kept-*"
"""File pattern of inputs that found a real or planted bug. Minimising never removes them."""

MAX_INPUT_BYTES: Final = 1_024
"""Maximum size of an input. Scripts have at most 200 steps, and longer messages reach no new code."""
INPUT_TIMEOUT: Final = 20
"""Seconds after which an input counts as hanging. A slow one takes 0.1 s on a busy machine."""
PROGRESS_INTERVAL: Final = 5.0

_STATUS: Final = re.compile(r"#(\d+)\s+\S+\s+cov: (\d+) ft: (\d+)")
_WRITTEN: Final = re.compile(r"Test unit written to (\S+)")


@dataclass(slots=True)
class Result:
    """The outcome of fuzzing one target. ``failed`` is empty, or describes the failure and how to replay it."""

    name: str
    seconds: float = 0.0
    runs: int = 0
    edges: int = 0
    features: int = 0
    failed: str = ""

    def row(self) -> str:
        counts = f"{self.runs:>12,} {self.edges:>7,} {self.features:>9,}" if self.runs else " " * 30
        return f"{self.name:<14} {self.seconds:>6.0f} s {counts}  {self.failed or 'nothing found'}"


def corpus_of(name: str) -> Path:
    """Return the folder of a target's committed corpus."""
    return COMMITTED / IN_RUST.get(name, name)


def command_of(name: str, flags: list[str], folders: list[Path]) -> list[str]:
    if name not in IN_RUST:
        return [sys.executable, "-m", "tests.fuzz.drive", name, *flags, *map(str, folders)]
    # Without a sanitizer it builds with a stable Rust; the crate forbids unsafe code, so there is little to sanitize.
    cargo = ["cargo", "fuzz", "run", "--fuzz-dir", str(CRATE), "--sanitizer", "none", IN_RUST[name]]
    return [*cargo, *map(str, folders), "--", *flags]


def flags_of(name: str) -> list[str]:
    flags = [f"-artifact_prefix={WORK / 'crashes'}/{name}-", f"-max_len={MAX_INPUT_BYTES}", f"-timeout={INPUT_TIMEOUT}"]
    return [*flags, "-rss_limit_mb=2048", "-len_control=20", f"-dict={DICTIONARY}"]


def lines_of(command: list[str]) -> Iterator[str | int]:
    """Run a command, and yield its output lines and then its exit code. Closing the generator terminates it."""
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as child:
        assert child.stdout is not None
        try:
            yield from child.stdout
            yield child.wait()
        finally:
            if child.poll() is None:
                child.terminate()


def fuzz(name: str, seconds: int) -> Result:
    """Run one target under libFuzzer for ``seconds``, printing its progress."""
    work = WORK / "corpus" / name
    for folder in (work, WORK / "crashes"):
        folder.mkdir(parents=True, exist_ok=True)
    flags = [*flags_of(name), f"-max_total_time={seconds}"]
    result, output, last, started = Result(name), list[str](), 0.0, time.monotonic()
    folders = [work, *filter(Path.is_dir, [corpus_of(name)])]
    for line in lines_of(command_of(name, flags, folders)):
        result.seconds = time.monotonic() - started
        if isinstance(line, int):
            if line:
                result.failed = _failure(name, output)
                show_line("".join(output[-60:]))
            break
        output = [*output[-200:], line]
        if status := _STATUS.match(line):
            result.runs, result.edges, result.features = map(int, status.groups())
            if result.seconds - last >= PROGRESS_INTERVAL:
                last = result.seconds
                show_line(result.row().removesuffix("  nothing found"))
    return result


def _failure(name: str, output: list[str]) -> str:
    written = [match[1] for line in output if (match := _WRITTEN.search(line))]
    if not written:
        return "did not start; see the output above"
    file = os.path.relpath(written[-1], ROOT)
    return f"FAILED by {file}: python -m tests.fuzz --replay {file} {name}"


def hypothesis(arguments: list[str]) -> Result:
    """Run the Hypothesis tests with the ``fuzz`` profile, which uses many random examples."""
    result, started = Result(HYPOTHESIS), time.monotonic()
    profile = ["-m", "hypothesis and not system", "--hypothesis-profile=fuzz", "--timeout=3600"]
    for line in lines_of([sys.executable, "-m", "pytest", *profile, *arguments]):
        if isinstance(line, str):
            show_line(line.rstrip())
        elif line:
            result.failed = "FAILED; see above"
    result.seconds = time.monotonic() - started
    return result


def minimise(name: str) -> None:
    """Replace a target's committed corpus with a small one that keeps all known coverage, in Python and in Rust."""
    committed = corpus_of(name)
    engines = dict.fromkeys([name, *(rust for rust, corpus in IN_RUST.items() if corpus == name)])
    sources = [one for one in (committed, *(WORK / "corpus" / engine for engine in engines)) if one.is_dir()]
    smallest = {file: content for engine in engines for file, content in merged(engine, sources).items()}
    kept = {*committed.glob(KEPT)}
    for old in committed.glob("*"):
        if old not in kept:
            old.unlink()
    committed.mkdir(parents=True, exist_ok=True)
    for file, content in smallest.items():
        (committed / file[:12]).write_bytes(content)
    files = list(committed.iterdir())
    show_line(f"{name}: {len(files)} files, {sum(file.stat().st_size for file in files):,} bytes")


def merged(name: str, sources: list[Path]) -> dict[str, bytes]:
    """Return a minimal set of inputs with the same coverage as ``sources``, keyed by libFuzzer's hash-based names."""
    with tempfile.TemporaryDirectory() as folder:
        flags = ["-set_cover_merge=1", "-use_counters=0", *flags_of(name)]
        *output, code = lines_of(command_of(name, flags, [Path(folder), *sources]))
        if code:
            show_line("".join(map(str, output[-20:])))
            raise SystemExit(f"{name}: the merge failed, so the corpus is unchanged")
        return {file.name: file.read_bytes() for file in Path(folder).iterdir()}


def replay(name: str, file: Path) -> None:
    """Run a target on one input file, and let any exception show its traceback."""
    if name in IN_RUST:
        raise SystemExit(subprocess.run(command_of(name, [], [file]), cwd=ROOT, check=False).returncode)
    TARGETS[name](file.read_bytes())
    show_line(f"{name}: {file} passes")


def show_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument(
        "targets", nargs="*", metavar="TARGET", help=f"targets to run (default: all): {', '.join(NAMES)}"
    )
    parser.add_argument("--seconds", type=int, default=60, help="time for each target (default: %(default)s)")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run one target on this input only")
    parser.add_argument("--minimise", action="store_true", help="merge the new inputs into tests/fuzz/corpus")
    options = parser.parse_args()
    if unknown := set(options.targets).difference(NAMES):
        parser.error(f"unknown target {', '.join(sorted(unknown))}; choose from {', '.join(NAMES)}")
    if options.replay and len(options.targets) != 1:
        parser.error("--replay needs exactly one target")
    return options


def main() -> int:
    options = parsed()
    names: list[str] = options.targets or list(NAMES)
    if options.replay:
        replay(names[0], options.replay)
        return 0
    if importlib.util.find_spec("atheris") is None and not {*IN_RUST, HYPOTHESIS}.issuperset(names):
        raise SystemExit("atheris is not installed: run make fuzz, or pip install --group fuzz")
    if options.minimise:
        for name in names:
            if name not in ("extension", HYPOTHESIS):
                minimise(name)
        return 0
    results = []
    for name in names:
        show_line(f"=== {name}")
        results.append(hypothesis([]) if name == HYPOTHESIS else fuzz(name, options.seconds))
    show_line(f"{'target':<14} {'time':>8} {'executions':>12} {'edges':>7} {'features':>9}")
    for result in results:
        show_line(result.row())
    return int(any(result.failed for result in results))


if __name__ == "__main__":
    sys.exit(main())
