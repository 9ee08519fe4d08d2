"""``broker lab chaos`` and ``broker lab havoc``, which inject faults into a testbed and report the results, and
``broker lab supervise``, under which a container survives them.

The faults and checks are implemented in ``broker.lab``.
"""

from __future__ import annotations

import asyncio
import math
import tempfile
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from broker.cli.options import Json
from broker.cli.output import LineWriter, note, table
from broker.cli.running import in_thread, run
from broker.errors import UsageError

if TYPE_CHECKING:
    from broker.lab.chaos import ScenarioResult
    from broker.lab.process_lab import ProcessLab
    from broker.lab.rounds import Results, Rounds
    from broker.lab.scenario import Scenario

__all__ = ["DIRECTORY", "Directory", "chaos", "columns", "havoc", "supervise"]

IDLE_POLL_INTERVAL = 1.0
"""Seconds that ``broker lab havoc`` waits before it checks again whether its hub has the most spokes. It injects faults
only into the hub that does."""
MAX_IDLE_POLLS = 60
"""The number of times in a row that ``broker lab havoc --rounds`` finds that the other hub's container should be
running a scenario and is not, before it gives up."""
MAX_JOIN_POLLS = 30
"""The number of times that ``broker lab havoc``, before it ends, checks whether the other hub's container has
started."""
try:
    DIRECTORY = Path(tempfile.gettempdir()) / "broker-lab"
except FileNotFoundError:  # a read-only root file system must not stop the commands that need no lab directory
    DIRECTORY = Path("/tmp/broker-lab")

Directory = Annotated[
    Path,
    typer.Option("--dir", envvar="BROKER_LAB_DIR", metavar="DIR", help="Directory for the lab's state and logs."),
]
ScenarioNames = Annotated[
    list[str] | None,
    typer.Option(
        "--scenario",
        envvar="BROKER_LAB_SCENARIOS",
        metavar="NAME",
        help="Scenario to run; repeatable. \\[default: all]",
    ),
]
ScenarioFile = Annotated[
    Path | None,
    typer.Option(
        "--scenario-file",
        metavar="F",
        help="TOML file of your own scenarios, which run instead of the built-in ones unless --scenario names those.",
    ),
]
Strict = Annotated[
    bool,
    typer.Option(
        "--strict", envvar="BROKER_LAB_STRICT", help="Fail on warnings about your own scenarios and services."
    ),
]
Seed = Annotated[int, typer.Option("--seed", metavar="N", help="Random seed that selects the affected spokes.")]


def chaos(
    scenario: ScenarioNames = None,
    scenario_file: ScenarioFile = None,
    strict: Strict = False,
    seed: Seed = 1,
    listing: Annotated[bool, typer.Option("--list", help="List the scenarios without running them.")] = False,
    directory: Directory = DIRECTORY,
    json: Json = False,
) -> int:
    """Inject faults into a lab, and check that it recovers.

    If no lab is running, this starts a temporary one with 2 hubs and 6 spokes, and another for the NAT scenarios.
    """
    from broker.lab.process_lab import STATE_FILE

    chosen = _select_scenarios(scenario, scenario_file, strict=strict)
    if listing:
        return run(_list_scenarios(chosen, json))
    if (directory / STATE_FILE).exists():
        return run(_run_on_existing_lab(chosen, scenario is None, seed, directory, json))
    return run(_run_on_temporary_labs(chosen, seed, directory, json))


def havoc(
    service: Annotated[
        str, typer.Argument(metavar="SERVICE", help="The service whose namespaces this container shares, such as hub1.")
    ],
    guest: Annotated[bool, typer.Option("--guest", help="The service is one of your own, not a hub.")] = False,
    scenario: ScenarioNames = None,
    scenario_file: ScenarioFile = None,
    strict: Strict = False,
    seed: Annotated[
        int, typer.Option("--seed", metavar="N", help="Random seed for the scenario order and the affected spokes.")
    ] = 1,
    rounds: Annotated[
        int,
        typer.Option(
            "--rounds",
            metavar="N",
            min=0,
            help="Scenarios to run, counted over all hubs with the same --shared; 0 runs until stopped.",
        ),
    ] = 0,
    rest: Annotated[float, typer.Option("--rest", metavar="S", min=0, help="Seconds between two scenarios.")] = 15.0,
    prometheus: Annotated[
        str, typer.Option("--prometheus", metavar="HOST:PORT", help="The testbed's Prometheus.")
    ] = "prometheus:9090",
    http: Annotated[
        str, typer.Option("--http", metavar="HOST:PORT", help="Serve /metrics, /healthz and /readyz.")
    ] = "0.0.0.0:9465",
    shared: Annotated[
        Path | None,
        typer.Option(
            "--shared",
            metavar="DIR",
            help="Shared directory for Prometheus discovery and for running one scenario at a time.",
        ),
    ] = None,
    json: Json = False,
) -> int:
    """Repeatedly inject faults into a service of docker-compose.yml from inside its container, and check that the
    testbed recovers.

    With --rounds, the exit status is 1 if a scenario failed.
    """
    from broker.lab.rounds import Rounds
    from broker.lab.scenario import scenarios

    try:
        chosen = _select_scenarios(scenario, scenario_file, strict=strict, guest=guest)
        plan = Rounds(service, chosen, seed, prometheus, guest=guest)
    except UsageError as error:
        if shared and rounds and not guest:
            run(_fail_with_other_hub(shared, error))
        raise
    if scenario or (scenario_file and scenarios(scenario_file)):  # most built-in ones cannot run here, which is no news
        for reason in plan.skipped:
            note(f"skipped: {reason}")
    return run(_run_havoc(plan, rounds, rest, http, shared, json))


def supervise(
    command: Annotated[list[str], typer.Argument(metavar="-- COMMAND...", help="The program and its arguments.")],
) -> int:
    """Run a container's command and restart it after SIGKILL, so that `broker lab havoc` can kill it."""
    from broker.lab import supervisor

    return run(supervisor.supervise(command, note))


def columns(*keys: str) -> dict[str, Callable[[dict[str, Any]], Any]]:
    return {key: itemgetter(key) for key in keys}


def _select_scenarios(
    names: list[str] | None, file: Path | None, *, strict: bool, guest: bool = False
) -> list[Scenario]:
    """Return the named fault injection scenarios. Without names, return all in the user's ``file``, or the built-in
    ones for hubs or guests if it has none. Raise UsageError for an unknown name."""
    from broker.lab.scenario import GUEST_FILE, scenarios

    built_in = scenarios(GUEST_FILE) if guest else scenarios()
    own = scenarios(file) if file else {}
    known = built_in | own
    if unknown := [name for name in names or () if name not in known]:
        raise UsageError(f"there is no scenario {unknown[0]}; use one of {', '.join(known)}")
    return [known[name].model_copy(update={"strict": True} if strict else {}) for name in names or own or built_in]


async def _list_scenarios(known: Iterable[Scenario], json: bool) -> int:
    rows = [{"scenario": one.name, "text": one.text, "verdict": one.verdict} for one in known]
    writer = LineWriter()
    if json or not writer.terminal:
        await writer.lines(rows)
    else:
        await writer.text(table("Scenarios", columns("scenario", "text", "verdict"), rows))
    return 0


async def _run_on_existing_lab(
    chosen: list[Scenario], only_matching: bool, seed: int, directory: Path, json: bool
) -> int:
    """Run fault injection scenarios on the running testbed in ``directory``, and return the exit status: 1 if any
    failed.

    With ``only_matching``, skip scenarios that need a lab with NAT if this one has none, and vice versa.
    """
    from broker.lab.process_lab import ProcessLab

    lab = ProcessLab.load(directory)
    nat = lab.internet is not None
    return (
        1
        if await _run_scenarios(lab, [one for one in chosen if not only_matching or one.nat == nat], seed, json)
        else 0
    )


async def _run_on_temporary_labs(chosen: list[Scenario], seed: int, directory: Path, json: bool) -> int:
    """Run fault injection scenarios on temporary testbeds, with and without NAT as needed, and return the exit status:
    1 if any failed."""
    from broker.lab.process_lab import build

    failed = 0
    for nat in dict.fromkeys(one.nat for one in chosen):
        hubs = 1 if nat else 2
        lab = build(directory, hubs=hubs, spokes=6, rate=10, size=0, calls=2, plain=False, nat=nat)
        try:
            failed += await _run_scenarios(lab, [one for one in chosen if one.nat == nat], seed, json)
        finally:
            lab.down()
    return 1 if failed else 0


async def _run_scenarios(lab: ProcessLab, chosen: list[Scenario], seed: int, json: bool) -> int:
    """Run fault injection scenarios on a testbed in order, print their results, and return the number that failed."""
    from broker.lab.chaos import Chaos
    from broker.lab.faults import LabFaults

    writer, failed = LineWriter(), 0
    for one in chosen:
        note(f"{one.name}: {one.text}")
        stop = threading.Event()
        runner = Chaos(LabFaults(lab, seed), one, lambda text: note(f"  {text}"), stop=stop)
        failed += not await _report_result(await in_thread(runner.run, stop), writer, json)
    return failed


async def _report_result(result: ScenarioResult, writer: LineWriter, json: bool) -> bool:
    """Print a fault injection scenario's result, and return whether it passed."""
    if json:
        await writer.json(result.row())
    else:
        passed = "passed with warnings" if result.warnings else "passed"
        note(f"{result.scenario}: {passed if result.passed else 'FAILED'}")
    return result.passed


async def _run_havoc(rounds: Rounds, count: int, rest: float, http: str, shared: Path | None, json: bool) -> int:
    """Take part in ``count`` fault injection scenarios (0: without end) while serving metrics, and return the exit
    status: 1 if any failed."""
    from broker.lab.rounds import HUBS, Results, register_scrape_target
    from broker.monitoring.http import serve_http

    with Results.join(shared, rounds.team) as results:
        try:
            await asyncio.to_thread(rounds.restore)
            async with serve_http(
                http, registry=rounds.registry, not_ready=lambda: None, status=lambda: "broker lab havoc\n"
            ) as address:
                with register_scrape_target(shared, rounds.service, address.rpartition(":")[2]):
                    await _take_turns(rounds, results, count or math.inf, rest, shared, json)
            if shared and rounds.team == HUBS:
                await _wait_for_other_hub(results)
        except asyncio.CancelledError:
            # Compose's --exit-code-from stops this container as soon as the other hub's has finished the run.
            if results.refresh() < (count or math.inf):
                raise
        warned = f"; {results.warned} of the passed had warnings" if results.warned else ""
        note(f"scenarios: {len(results.names) - results.failed} passed, {results.failed} failed{warned}")
        return 1 if results.failed else 0


async def _wait_for_other_hub(results: Results) -> None:
    """Wait until the other hub's container has joined the run.

    If this one ended first, that one would begin a run of its own, or Compose would kill it before it has a status.
    """
    for _ in range(MAX_JOIN_POLLS):
        results.refresh()
        if results.members > 1:
            return
        await asyncio.sleep(IDLE_POLL_INTERVAL)


async def _fail_with_other_hub(shared: Path, error: UsageError) -> int:
    """Raise an error that prevents any scenario, so that both hubs' containers end with it."""
    from broker.lab.rounds import HUBS, Results

    with Results.join(shared, HUBS) as results:
        with suppress(asyncio.CancelledError):
            await _wait_for_other_hub(results)
        raise error


async def _take_turns(
    rounds: Rounds, results: Results, count: float, rest: float, shared: Path | None, json: bool
) -> None:
    """Run a scenario whenever this container is due, until its team has finished ``count`` of them."""
    from broker.lab.rounds import take_turn

    writer, finished, idle = LineWriter(), 0, 0
    while finished < count:
        async with take_turn(shared):
            if results.refresh() == finished and await asyncio.to_thread(rounds.is_due):
                stop = threading.Event()
                if result := await in_thread(partial(rounds.run, results.names, note, stop), stop):
                    results.append(result)
                    await _report_result(result, writer, json)
        idle = idle + 1 if len(results.names) == finished else 0
        finished = len(results.names)
        if shared and math.isfinite(count) and idle > MAX_IDLE_POLLS:
            raise UsageError(
                f"another hub than {rounds.service} has the most spokes, and nothing injects faults into it; "
                "start both chaos1 and chaos2"
            )
        if finished < count:
            await asyncio.sleep(IDLE_POLL_INTERVAL if idle else rest)
