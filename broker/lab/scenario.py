"""The schema of fault scenarios, and the loader for scenarios.toml. chaos.py runs them."""

from __future__ import annotations

import difflib
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator

from broker.config.toml_file import read_toml
from broker.errors import UsageError
from broker.lab.quantity import parse_line

__all__ = ["ACTIONS", "GUEST", "GUEST_FILE", "Scenario", "Step", "scenarios"]

FILE: Final = Path(__file__).with_name("scenarios.toml")
GUEST_FILE: Final = Path(__file__).with_name("guest_scenarios.toml")
GUEST: Final = "guest"
"""The name by which scenarios, DNS and Prometheus's label ``node`` refer to a user's service in the Compose testbed."""
ACTIONS: Final = {
    "kill": (), "stop": (), "start": (), "pause": (), "resume": (), "fill": (), "bad": (), "wait": (), "mend": (),
    "see": ("within",), "clock": ("by",), "cut": ("from_", "one_way"), "lose": ("percent",), "slow": ("kbit",),
    "add": ("rate", "size"), "rebind": (), "shape": ("delay", "loss", "uplink"),
}  # fmt: skip
"""The actions that a step of a fault scenario can have, with the additional fields that each accepts."""
BEGAN: Final = "$began"
"""The placeholder for a fault scenario's start time, in Unix seconds, in the Prometheus query of a ``see`` step, as in
``METRIC @ $began``."""
LINK_ACTIONS: Final = ("cut", "lose", "slow", "shape", "mend", "rebind")
"""Scenario actions that change network links, and so need network namespaces."""

Strict = ConfigDict(extra="forbid", frozen=True, populate_by_name=True)


class Step(BaseModel):
    """One step of a fault scenario. Exactly one of ACTIONS is set; scenarios.toml explains each."""

    model_config = Strict

    kill: str | None = None
    stop: str | None = None
    start: str | None = None
    pause: str | None = None
    resume: str | None = None
    fill: str | None = None
    bad: Literal["json", "words", "answers"] | None = None
    wait: Annotated[float, Field(gt=0, le=60)] | None = None
    mend: Literal[True] | None = None
    see: str | None = None
    within: float = Field(default=20, gt=0, le=300)
    clock: str | None = None
    by: str = "+1d"
    cut: str | None = None
    from_: str = Field(default="all", alias="from")
    one_way: bool = False
    lose: str | None = None
    percent: int = Field(default=30, ge=1, le=99)
    slow: str | None = None
    kbit: int = Field(default=64, ge=8)
    add: Annotated[int, Field(ge=1, le=100)] | None = None
    rate: float = Field(default=1, ge=0)
    size: int = Field(default=0, ge=0, le=900_000)
    rebind: str | None = None
    shape: str | None = None
    delay: str | None = None
    loss: str | None = None
    uplink: str | None = None

    @property
    def action(self) -> str:
        return next(name for name in ACTIONS if getattr(self, name) is not None)

    @property
    def options(self) -> dict[str, Any]:
        """The action's additional fields that have a value."""
        return {name: value for name in ACTIONS[self.action] if (value := getattr(self, name)) is not None}

    @model_validator(mode="after")
    def _check_one_action(self) -> Step:
        given = [name for name in ACTIONS if getattr(self, name) is not None]
        if len(given) != 1:
            raise ValueError(f"a step must have exactly one action, but this one has {', '.join(given) or 'none'}")
        more = self.model_fields_set - {given[0], *ACTIONS[given[0]]}
        if more:
            raise ValueError(f"{given[0]} does not accept {', '.join(sorted(more))}")
        if self.see is not None and "== 0" in self.see:
            raise ValueError("a query with the value 0 counts as false; write == bool 0")
        if self.shape is not None:
            if not self.options:
                raise ValueError("shape changes nothing; add delay, loss or uplink")
            try:
                parse_line(self.options)
            except UsageError as error:
                raise ValueError(str(error)) from None
        return self

    def __str__(self) -> str:
        more = [f"{name.rstrip('_')} {value}" for name, value in self.options.items()]
        return " ".join([self.action, str(getattr(self, self.action)), *more])


def _as_tuple(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


class Scenario(BaseModel):
    """A fault scenario from scenarios.toml: its steps, the expected verdict and its requirements.

    ``links`` means that it injects link faults and needs namespaces. ``nat`` means that it runs only in a lab with
    routers and a relay. ``needs`` names a program that must be installed. ``strict`` turns the warnings of the checks
    after recovery into failures. The loader sets ``name`` and ``built_in``.
    """

    model_config = Strict

    name: str
    text: str
    steps: Annotated[tuple[Step, ...], BeforeValidator(_as_tuple)]
    verdict: Literal["whole", "told"] = "whole"
    links: bool = False
    nat: bool = False
    needs: str | None = None
    strict: bool = False
    built_in: bool = False

    @model_validator(mode="after")
    def _check_requirements(self) -> Scenario:
        if self.links != any(step.action in LINK_ACTIONS for step in self.steps):
            raise ValueError("links = true must be set if, and only if, the scenario has link faults")
        if not self.nat and any(step.action == "rebind" for step in self.steps):
            raise ValueError("rebind needs routers: set nat = true")
        if not any(step.action == "see" for step in self.steps):
            raise ValueError("the scenario checks nothing; add a step with see")
        return self

    def for_hub(self, hub: str) -> Scenario:
        """Return a copy of the fault scenario that targets ``hub``. Scenarios are written for the hub named hub1, so
        the two names are swapped."""
        text = self.model_dump_json(by_alias=True, exclude_unset=True)
        return self.model_validate_json(text.replace("hub1", "\0").replace(hub, "hub1").replace("\0", hub))

    def with_start_time(self, began: float) -> Scenario:
        """Return a copy of the fault scenario in whose queries the placeholder ``$began`` is replaced with this Unix
        time."""
        text = self.model_dump_json(by_alias=True, exclude_unset=True)
        return self.model_validate_json(text.replace(BEGAN, f"{began:.3f}"))

    @property
    def targets_guest(self) -> bool:
        """Whether the fault scenario injects a fault into a user's service."""
        return any(GUEST in (getattr(step, step.action), step.from_) for step in self.steps)


def scenarios(file: Path = FILE) -> dict[str, Scenario]:
    """Load the fault scenarios of a TOML file, keyed by name and in file order. Raise UsageError, naming the scenario,
    if one is invalid or the file cannot be read."""
    try:
        _, tables = read_toml(file)
    except OSError as error:
        hint = "; Docker makes one if the file that it should mount is missing" if file.is_dir() else ""
        raise UsageError(f"the scenario file {file} cannot be read: {error.strerror}{hint}") from None
    found = {}
    for name, row in tables.items():
        if not isinstance(row, dict):
            raise UsageError(
                f"{file.name}, {name}: a scenario must be a table; put its keys under a line like [my-name]"
            )
        try:
            found[name] = Scenario.model_validate({**row, "name": name, "built_in": file in (FILE, GUEST_FILE)})
        except ValidationError as error:
            raise UsageError(f"{file.name}, {name}: {_describe(error)}") from None
    return found


def _describe(error: ValidationError) -> str:
    """Return the first fault of a scenario, with the number of its step and a suggestion for a mistyped key."""
    fault = error.errors()[0]
    path = [str(part) for part in fault["loc"]]
    text = fault["msg"].removeprefix("Value error, ")
    in_step = len(path) > 1 and path[0] == "steps"
    if in_step:
        path[:2] = [f"step {int(path[1]) + 1}"]
    if fault["type"] == "extra_forbidden":
        known = [field.alias or key for key, field in (Step if in_step else Scenario).model_fields.items()]
        known = [key for key in known if key not in ("name", "built_in")]
        key = path.pop()
        near = difflib.get_close_matches(key, known, n=1)
        text = f"unknown key {key}; " + (f"did you mean {near[0]}?" if near else f"use one of {', '.join(known)}")
    return ": ".join([*path, text])
