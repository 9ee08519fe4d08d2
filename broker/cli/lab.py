"""The ``broker lab`` commands, which run a testbed and its spokes, and inject faults into it.

The commands ``run``, ``rollout`` and ``nat`` have their own modules. The implementation is in ``broker.lab``.
"""

from __future__ import annotations

import asyncio
import faulthandler
import math
import signal
import socket
import tempfile
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from broker import Spoke, SpokeOptions, keys
from broker.cli import lab_nat, lab_rollout, lab_run
from broker.cli.logs import start_logging
from broker.cli.options import (
    Json,
    KeyFile,
    LogFormatOption,
    LogLevelOption,
    RelayCaOption,
    SpokeName,
    TicketArgument,
)
from broker.cli.output import LineWriter, dumps, note, table
from broker.cli.parsing import duration_option, readable_path, size_option
from broker.cli.running import exit_status, in_thread, run, stop_signal, until_stopped, wait_for_either
from broker.discovery.ticket_file import read_ticket
from broker.errors import UsageError
from broker.protocol.topics.patterns import check_pattern, check_topic
from broker.runtime.files import write_atomically
from broker.runtime.tasks import in_background
from broker.spoke.draining import LEAVE_TIMEOUT

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from broker.lab.chaos import ScenarioResult
    from broker.lab.process_lab import ProcessLab
    from broker.lab.rounds import Results, Rounds
    from broker.lab.scenario import Scenario
    from broker.lab.summary import Summary

__all__ = ["app"]

app = typer.Typer(name="lab", help="Run a local testbed with generated load and injected faults.", no_args_is_help=True)


STDERR = 2
PROCESS_COLUMNS = ("name", "role", "running", "http", "log")

Http = Annotated[str | None, typer.Option("--http", metavar="HOST:PORT", help="Serve /metrics, /healthz and /readyz.")]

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
    typer.Option(
        "--dir",
        envvar="BROKER_LAB_DIR",
        metavar="DIR",
        parser=readable_path,
        help="Directory for the lab's state and logs.",
    ),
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
        parser=readable_path,
        help="TOML file of your own scenarios, which run instead of the built-in ones unless --scenario names those.",
    ),
]
Strict = Annotated[
    bool,
    typer.Option(
        "--strict", envvar="BROKER_LAB_STRICT", help="Fail on warnings, and if a scenario that you chose cannot be run."
    ),
]
Output = Annotated[
    Path | None, typer.Option("--output", metavar="FILE", parser=readable_path, help="Also write a report as JSON.")
]
Seed = Annotated[int, typer.Option("--seed", metavar="N", help="Random seed that selects the affected spokes.")]


# Experiments.

app.command()(lab_run.run)
app.command(hidden=True)(lab_rollout.rollout)


# The spokes of a testbed.


@app.command()
def node(
    ticket: TicketArgument,
    name: SpokeName = None,
    rate: Annotated[float, typer.Option("--rate", metavar="N", min=0, help="Events per second.")] = 1.0,
    size: Annotated[int, size_option("--size", max=900_000, help="Padding per event.")] = 0,
    calls: Annotated[float, typer.Option("--calls", metavar="N", min=0, help="Calls per second, to any node.")] = 1.0,
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", metavar="TOPIC", help="Publish here instead of on lab.NAME.load. Repeatable."),
    ] = None,
    subscribe: Annotated[
        list[str] | None, typer.Option("--subscribe", metavar="PATTERN", help="Read these topics. Repeatable.")
    ] = None,
    consume: Annotated[
        list[str] | None,
        typer.Option("--consume", metavar="PATTERN", help="Read these in the consumer group `workers`. Repeatable."),
    ] = None,
    http: Http = None,
    key: KeyFile = None,
    relay_ca: RelayCaOption = None,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Run a testbed node: a spoke that offers this host's statistics and generates events and calls.

    If the ticket file does not exist yet, the node waits for it.
    """
    from broker.lab.node import Workload, generate_load, make_node
    from broker.lab.observer import Progress

    start_logging(log_level or "info", log_format or "text")
    load = Workload(
        events=rate,
        bytes=size,
        calls=calls,
        topics=tuple(topic or ()),
        subscribe=tuple(subscribe or ()),
        consume=tuple(consume or ()),
    )
    for one in load.topics:
        check_topic(one)
    for one in (*load.subscribe, *load.consume):
        check_pattern(one)
    secret = keys.load(key) if key is not None else None
    name = name or socket.gethostname()
    spoke = make_node(name, secret, relay_ca=relay_ca)
    progress = Progress(name, events=rate, calls=calls)
    return run(_LabSpoke(spoke, ticket, http, json, (progress,)).serve(lambda: generate_load(spoke, load, progress)))


@app.command()
def observer(
    ticket: TicketArgument,
    topics: Annotated[list[str], typer.Argument(metavar="TOPIC...", help="Topics or patterns to subscribe to.")],
    name: SpokeName = None,
    http: Http = None,
    relay_ca: RelayCaOption = None,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    key: KeyFile = None,
) -> int:
    """Subscribe to topics and expose metrics on whether their events arrived: complete, repaired or lost."""
    from broker.lab.observer import Progress, VerdictCollector, log_incomplete

    start_logging(log_level or "info", log_format or "text")
    secret = keys.load(key) if key is not None else None
    spoke = Spoke(name or "observer", secret=secret, options=SpokeOptions(relay_ca=relay_ca))
    events = spoke.subscribe(*topics)
    progress = Progress(name or "observer")

    async def read() -> None:
        async with events:
            logging_task = asyncio.create_task(log_incomplete(events))
            try:
                await progress.read(events)
            finally:
                logging_task.cancel()

    return run(_LabSpoke(spoke, ticket, http, json, (VerdictCollector(events), progress)).serve(read))


@dataclass(frozen=True, slots=True)
class _LabSpoke:
    """Runs a testbed node or observer, with its optional HTTP port, until a signal stops it. SIGUSR1 prints the stack
    of each thread."""

    spoke: Spoke
    ticket: str
    http: str | None
    json: bool
    collectors: tuple[Collector, ...] = ()

    async def serve(self, work: Callable[[], Awaitable[Any]]) -> int:
        from broker.cli.spoke_http import spoke_http

        waiting: list[str] = []
        async with AsyncExitStack() as stack:
            stop = stack.enter_context(stop_signal())
            faulthandler.register(signal.SIGUSR1, file=STDERR)  # it works even while the event loop is blocked
            stack.callback(faulthandler.unregister, signal.SIGUSR1)
            address = None
            if self.http:
                server = spoke_http(
                    self.http,
                    self.spoke,
                    not_ready_reason=lambda: waiting[-1] if waiting else None,
                    collectors=self.collectors,
                )
                address = await stack.enter_async_context(server)
            stack.push_async_callback(self.spoke.close, LEAVE_TIMEOUT)  # the observers count what is lost
            async with in_background(self._work(work, waiting, address)) as working:
                stopped = await wait_for_either(working, stop)
        return exit_status(stopped)

    async def _work(self, work: Callable[[], Awaitable[Any]], waiting: list[str], http: str | None) -> None:
        from broker.lab.node import wait_for_ticket

        writer = LineWriter()

        async def wait(reason: str) -> None:
            if not waiting:
                note(reason)
                if self.json:
                    await writer.json({"event": "waiting", "reason": reason, "http": http})
            waiting[:] = [reason]

        await wait_for_ticket(self.ticket, wait)
        self.spoke.start(self.ticket)
        waiting.clear()
        await self.spoke.wait_connected()
        if self.json:
            row = {"event": "ready", "node_id": self.spoke.node_id, "hub": self.spoke.hub_node_id, "http": http}
            await writer.json(row)
        else:
            note(f"connected to the hub {self.spoke.hub_node_id}")
        await work()


@app.command(hidden=True)
def misfit(ticket: TicketArgument, kind: Annotated[str, typer.Argument(metavar="json|words|answers")]) -> int:
    """Run a peer that repeatedly violates the protocol."""
    from broker.lab.misfit import KINDS, misbehave

    if kind not in KINDS:
        raise UsageError(f"unknown kind {kind!r}; use one of {', '.join(KINDS)}")
    start_logging("warning", "text")
    return run(_run_misfit(misbehave(read_ticket(ticket), kind)))


async def _run_misfit(work: Coroutine[Any, Any, None]) -> int:
    await until_stopped(work)
    return 0


# Fault injection.


@app.command()
def chaos(
    scenario: ScenarioNames = None,
    scenario_file: ScenarioFile = None,
    strict: Strict = False,
    seed: Seed = 1,
    listing: Annotated[bool, typer.Option("--list", help="List the scenarios without running them.")] = False,
    directory: Directory = DIRECTORY,
    output: Output = None,
    json: Json = False,
) -> int:
    """Inject faults into a lab, and check that it recovers.

    If no lab is running, this starts a temporary one with 2 hubs and 6 spokes, and another for the NAT scenarios.
    """
    from broker.lab.process_lab import STATE_FILE, ProcessLab
    from broker.lab.summary import Summary

    _write_report(None if listing else output)
    chosen = _select_scenarios(scenario, scenario_file, strict=strict)
    if listing:
        rows = [{"scenario": one.name, "text": one.text, "verdict": one.verdict} for one in chosen]
        return run(_show("Scenarios", ("scenario", "text", "verdict"), rows, json))
    lab = ProcessLab.load(directory) if (directory / STATE_FILE).exists() else None
    skipped = []
    if lab and scenario is None:
        nat = lab.internet is not None
        reason = f"needs a lab {'without' if nat else 'with'} --nat"
        skipped = [(one, f"{one.name} {reason}") for one in chosen if one.nat != nat and not one.built_in]
        chosen = [one for one in chosen if one.nat == nat]
    return run(_run_chaos(Summary(chosen, skipped, [], len(chosen)), lab, seed, directory, json, output))


@app.command()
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
    rest: Annotated[float, duration_option("--rest", min=0, help="Seconds between two scenarios.")] = 15.0,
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
            parser=readable_path,
            help="Shared directory for Prometheus discovery and for running one scenario at a time.",
        ),
    ] = None,
    output: Output = None,
    json: Json = False,
) -> int:
    """Repeatedly inject faults into a service of docker-compose.yml from inside its container, and check that the
    testbed recovers.

    With --rounds, the exit status is 1 if a scenario failed.
    """
    from broker.lab.rounds import Rounds

    _write_report(output)
    try:
        chosen = _select_scenarios(scenario, scenario_file, strict=strict, guest=guest)
        plan = Rounds(service, chosen, seed, prometheus, guest=guest)
    except UsageError as error:
        if shared and rounds and not guest:
            run(_fail_with_other_hub(shared, error))
        raise
    # Most built-in scenarios cannot run here, which is no news unless the user named them.
    plan.skipped = [(one, reason) for one, reason in plan.skipped if scenario or not one.built_in]
    for _, reason in plan.skipped:
        note(f"skipped: {reason}")
    return run(_run_havoc(plan, rounds, rest, http, shared, json, output))


@app.command()
def supervise(
    command: Annotated[list[str], typer.Argument(metavar="-- COMMAND...", help="The program and its arguments.")],
) -> int:
    """Run a container's command and restart it after SIGKILL, so that `broker lab havoc` can kill it."""
    from broker.lab import supervisor

    return run(supervisor.supervise(command, note))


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


def _write_report(output: Path | None, summary: Summary | None = None) -> None:
    """Write a run's report. Without a summary, it is that of a run that has not begun, and replaces an earlier one."""
    from broker.lab.summary import Summary

    try:
        if output and output.exists() and not output.is_file():
            raise UsageError(f"--output {output} is not a regular file; --json prints to stdout")
        if output:  # both hubs' containers write it
            write_atomically(output, dumps((summary or Summary([], [], [], math.inf)).to_json()))
    except OSError as error:
        raise UsageError(f"--output {output} cannot be written: {error.strerror}; --json prints to stdout") from None


@contextmanager
def _reporting(summary: Summary, output: Path | None) -> Iterator[None]:
    """Print the summary of a run that ends normally, and write its report however it ends."""
    try:
        yield
        for line in summary.lines():
            note(line)
    finally:
        _write_report(output, summary)


async def _run_chaos(
    summary: Summary, lab: ProcessLab | None, seed: int, directory: Path, json: bool, output: Path | None
) -> int:
    """Run the planned scenarios on ``lab``, or on temporary labs with and without NAT, and return the exit status."""
    from broker.lab.chaos import Chaos
    from broker.lab.faults import LabFaults
    from broker.lab.process_lab import build

    async def run_on(lab: ProcessLab, chosen: Sequence[Scenario]) -> None:
        for one in chosen:
            note(f"{one.name}: {one.text}")
            stop = threading.Event()
            runner = Chaos(LabFaults(lab, seed), one, lambda text: note(f"  {text}"), stop=stop)
            summary.results.append(await in_thread(runner.run, stop))
            await _report_result(summary.results[-1], LineWriter(), json)

    with _reporting(summary, output):
        if lab:
            await run_on(lab, summary.planned)
        else:
            for nat in dict.fromkeys(one.nat for one in summary.planned):
                lab = build(directory, hubs=1 if nat else 2, spokes=6, rate=10, size=0, calls=2, plain=False, nat=nat)
                try:
                    await run_on(lab, [one for one in summary.planned if one.nat == nat])
                finally:
                    lab.down()
    return 0 if summary.passed else 1


async def _report_result(result: ScenarioResult, writer: LineWriter, json: bool) -> None:
    """Print a fault injection scenario's result."""
    if json:
        await writer.json(result.row())
    else:
        passed = "passed with warnings" if result.warnings else "passed"
        note(f"{result.scenario}: {passed if result.passed else 'FAILED'}")


async def _run_havoc(
    rounds: Rounds, count: int, rest: float, http: str, shared: Path | None, json: bool, output: Path | None = None
) -> int:
    """Take part in ``count`` fault injection scenarios (0: without end) while serving metrics, and return the exit
    status: 1 if any failed."""
    from broker.http_server.server import serve_http
    from broker.lab.rounds import HUBS, Results, register_scrape_target
    from broker.lab.summary import Summary

    with (
        Results.join(shared, rounds.team) as results,
        _reporting(summary := Summary(rounds.scenarios, rounds.skipped, results.finished, count or math.inf), output),
    ):
        try:
            await asyncio.to_thread(rounds.restore)
            async with serve_http(
                http, registry=rounds.registry, not_ready=lambda: None, status=lambda: "broker lab havoc\n"
            ) as address:
                with register_scrape_target(shared, rounds.service, address.rpartition(":")[2]):
                    await _take_turns(rounds, results, summary.count, rest, shared, json)
            if shared and rounds.team == HUBS:
                await _wait_for_other_hub(results)
        except asyncio.CancelledError:
            # Compose's --exit-code-from stops this container as soon as the other hub's has finished the run.
            if results.refresh() < summary.count:
                raise
    return 0 if summary.passed else 1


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

    writer = LineWriter()
    finished = 0
    idle = 0
    while finished < count:
        async with take_turn(shared):
            if results.refresh() == finished and await asyncio.to_thread(rounds.is_due):
                names = [one.scenario for one in results.finished]
                stop = threading.Event()
                if result := await in_thread(partial(rounds.run, names, note, stop), stop):
                    results.append(result)
                    await _report_result(result, writer, json)
        idle = idle + 1 if len(results.finished) == finished else 0
        finished = len(results.finished)
        if shared and math.isfinite(count) and idle > MAX_IDLE_POLLS:
            raise UsageError(
                f"another hub than {rounds.service} has the most spokes, and nothing injects faults into it; "
                "start both chaos1 and chaos2"
            )
        if finished < count:
            await asyncio.sleep(IDLE_POLL_INTERVAL if idle else rest)


# NAT traversal.

app.command()(lab_nat.nat)
for hidden in (lab_nat.probe, lab_nat.router, lab_nat.certificate):
    app.command(hidden=True)(hidden)


# A lab of local processes.


@app.command()
def up(
    hubs: Annotated[
        int | None,
        typer.Option("--hubs", metavar="N", min=1, max=9, help="Number of hubs. Default: 2, or 1 with --nat."),
    ] = None,
    spokes: Annotated[int, typer.Option("--spokes", metavar="N", min=1, max=100, help="Number of spokes.")] = 20,
    rate: Annotated[float, typer.Option("--rate", metavar="N", min=0, help="Events per second per spoke.")] = 5.0,
    size: Annotated[int, size_option("--size", max=900_000, help="Padding per event.")] = 0,
    calls: Annotated[float, typer.Option("--calls", metavar="N", min=0, help="Calls per second per spoke.")] = 1.0,
    plain: Annotated[
        bool, typer.Option("--plain", help="Run on loopback: needs no root, but has no link faults.")
    ] = False,
    nat: Annotated[bool, typer.Option("--nat", help="Put the hub and the spokes behind two NAT routers.")] = False,
    directory: Directory = DIRECTORY,
    json: Json = False,
) -> int:
    """Start a lab: hubs, spokes, an observer and (if it is installed) Prometheus, as local processes."""
    from broker.lab.process_lab import build

    if nat and plain:
        raise UsageError("--nat and --plain cannot be combined, because a lab on loopback has no routers")
    count = hubs or (1 if nat else 2)
    lab = build(directory, hubs=count, spokes=spokes, rate=rate, size=size, calls=calls, plain=plain, nat=nat)
    return run(_show("Lab", PROCESS_COLUMNS, lab.rows(), json))


@app.command()
def status(directory: Directory = DIRECTORY, json: Json = False) -> int:
    """List the lab's processes, with their HTTP addresses and log files."""
    from broker.lab.process_lab import ProcessLab

    return run(_show("Lab", PROCESS_COLUMNS, ProcessLab.load(directory).rows(), json))


@app.command()
def down(directory: Directory = DIRECTORY) -> int:
    """Stop all processes that `broker lab up` started. The logs are preserved."""
    from broker.lab.process_lab import ProcessLab

    ProcessLab.load(directory).down()
    note(f"the lab has stopped; its logs are in {directory / 'logs'}")
    return 0


async def _show(title: str, columns: Sequence[str], rows: list[dict[str, Any]], json: bool) -> int:
    writer = LineWriter()
    if json or not writer.terminal:
        await writer.lines(rows)
    else:
        await writer.text(table(title, columns, rows))
    return 0
