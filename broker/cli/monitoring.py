"""``broker monitoring``: writes Prometheus rules, a runbook and Grafana dashboards for a site."""

from __future__ import annotations

import hashlib
import json
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import typer

from broker.errors import UsageError
from broker.runtime.files import write_atomically

__all__ = ["monitoring"]

CHECKSUMS: Final = ".broker-monitoring"
"""The file that lists the SHA-256 of each written file, so that a later run can tell whether it was edited."""
OPTIONS: Final = "# options: "
"""The start of the line of that file that has the run's options."""


def monitoring(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Where to write the files. It is created if necessary.")
    ],
    selector: Annotated[
        str | None,
        typer.Option(
            metavar="MATCHERS",
            help='Cover only the targets with these labels, such as namespace="prod". Without it, all are covered.',
        ),
    ] = None,
    page_severity: Annotated[
        str, typer.Option(metavar="WORD", help="The severity label of alerts that need action now.")
    ] = "page",
    warn_severity: Annotated[
        str, typer.Option(metavar="WORD", help="The severity label of the other alerts.")
    ] = "warn",
    runbook_url: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Where you publish runbook.md. Alerts link to it as runbook_url."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Replace files that were edited, or that this command did not write.")
    ] = False,
) -> None:
    """Write Prometheus rules and alerts, their runbook, and Grafana dashboards."""
    from broker.monitoring.alerts.render import Site, render_alerts, render_rules, render_runbook
    from broker.monitoring.boards import render_dashboards

    site = Site(selector=selector or "", page=page_severity, warn=warn_severity, runbook_url=runbook_url or "")
    texts = {"rules.yml": render_rules(site), "alerts.yml": render_alerts(site), "runbook.md": render_runbook(site)}
    texts |= {f"dashboards/{name}": text for name, text in render_dashboards(site.selector).items()}
    files = {name: text.encode() for name, text in texts.items()}

    _check_layout(directory, files)
    if not force and (foreign := _foreign_files(directory, files)):
        raise UsageError(
            f"nothing was written, because these files in {directory} were edited or are not from this command: "
            f"{', '.join(foreign)}\nchoose another directory, or replace them with --force"
        )
    flags = {"selector": site.selector, "page-severity": site.page, "warn-severity": site.warn}
    flags["runbook-url"] = site.runbook_url
    options = OPTIONS + " ".join(f"--{flag} {shlex.quote(value)}" for flag, value in flags.items() if value)
    for line in _last_run(directory):
        if line.startswith(OPTIONS) and line != options:
            typer.echo(f"warning: replacing files that had other options: {line.removeprefix(OPTIONS)}", err=True)
    if label := re.search(r'(?:^|",)(topic|operation|carrier)[=!]', site.selector):
        typer.echo(f"warning: the rules will see no hub unless your scrape targets have the label {label[1]}", err=True)
    (directory / "dashboards").mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        write_atomically(directory / name, content)
    record = [options, *(_checksum(*one) for one in files.items()), ""]
    write_atomically(directory / CHECKSUMS, "\n".join(record).encode())
    typer.echo(_next_steps(directory.absolute(), site.selector, site.runbook_url))


def _check_layout(directory: Path, files: Mapping[str, bytes]) -> None:
    """Raise UsageError if a file is where a directory must be, or the reverse."""
    for path in (directory, directory / "dashboards"):
        if path.exists() and not path.is_dir():
            raise UsageError(f"{path} is not a directory: move it away, or choose another directory")
    for name in (*files, CHECKSUMS):
        if (path := directory / name).exists() and not path.is_file():
            raise UsageError(f"{path} is not a regular file: move it away, or choose another directory")


def _foreign_files(directory: Path, files: Mapping[str, bytes]) -> list[str]:
    """Return the names of the existing files whose content is neither the new one nor that of the last run."""
    written = _last_run(directory)
    found = {name: (directory / name).read_bytes() for name in files if (directory / name).exists()}
    return [name for name, old in found.items() if old != files[name] and _checksum(name, old) not in written]


def _last_run(directory: Path) -> list[str]:
    record = directory / CHECKSUMS
    return record.read_text("utf-8", errors="replace").splitlines() if record.exists() else []


def _checksum(name: str, content: bytes) -> str:
    return f"{hashlib.sha256(content).hexdigest()}  {name}"


def _next_steps(directory: Path, selector: str, runbook_url: str) -> str:
    rule_files = json.dumps([str(directory / name) for name in ("rules.yml", "alerts.yml")], ensure_ascii=False)
    publish = f"at {runbook_url}" if runbook_url else "and run this command again with --runbook-url, to link to it"
    return (
        f"Wrote rules.yml, alerts.yml, runbook.md and dashboards/ to {directory}, "
        f"for {f'the targets that match {selector}' if selector else 'all targets'}.\n"
        "1. Scrape the HTTP ports of your hubs, spokes and relays at least once a minute, under any job names.\n"
        "2. Add the rules to prometheus.yml, and reload Prometheus:\n"
        f"     rule_files: {rule_files}\n"
        "3. Import the files in dashboards/ into Grafana (Dashboards, New, Import).\n"
        f"4. Publish runbook.md {publish}."
    )
