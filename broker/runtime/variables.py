"""Recognises the environment variables that must not be ignored, and those that only look like settings."""

from __future__ import annotations

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Final

from broker.errors import ConfigError

__all__ = ["is_injected", "refuse_removed"]

INJECTED: Final = re.compile(
    r"[^=]*_(SERVICE_HOST=|SERVICE_PORT[_=]|PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)[_=]|NAME=/|ENV_)"
)
"""Matches the start of ``NAME=value`` for the variables that describe a Kubernetes service or a Docker link."""

REMOVED: Final[dict[str, dict[str, str]]] = {
    "hub": {
        "BROKER_NAMES_*": "use the BROKER_GROUPS_* variable that `broker check --keys` lists",
        "BROKER_REALM": "unset it",
    },
    "group": {"BROKER_NAME_*": "use the same name with BROKER_GROUP_"},
    "sub": {
        "BROKER_SUB_NAME": "use BROKER_SUB_GROUP",
        "BROKER_SUB_AT_ONCE": "use BROKER_SUB_CONCURRENCY",
        "BROKER_SUB_PATIENCE": "use BROKER_SUB_MAX_BLOCK",
    },
}
"""By command, the patterns of the variables that it refuses, each with what to do instead.

A command cannot refuse all that start with its name, because scripts keep their own there, such as BROKER_SUB_TOPIC.
"""


def is_injected(variable: str, value: str) -> bool:
    """Return whether Kubernetes or Docker has set a variable, for a service with a name such as ``broker-metrics``."""
    return INJECTED.match(f"{variable}={value}") is not None


def refuse_removed(command: str, env: Mapping[str, str]) -> None:
    """Raise ConfigError for a variable in `REMOVED`, whose setting would otherwise fall to its default."""
    for pattern, advice in REMOVED.get(command, {}).items():
        for variable in env:
            if fnmatchcase(variable, pattern) and not is_injected(variable, env[variable]):
                raise ConfigError(f"{variable} is not a setting; {advice}")
