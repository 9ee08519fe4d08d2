"""Fits the sizes of a hub's buffers to the memory limit of its container or service."""

from __future__ import annotations

import logging
from typing import Final

from broker.config import HubConfig
from broker.config.values import MIB

__all__ = ["fit_to_memory"]

log = logging.getLogger("broker.hub")

IDLE_BYTES: Final = 64 * MIB
"""Memory that a hub needs before it has any spokes or events."""
MIN_BUFFER_BYTES: Final = 8 * MIB
"""The smallest default of a buffer: the unacknowledged events of one publisher on one topic."""
SHARES: Final = {("topics", "log_bytes_total"): 1 / 4, ("store", "waiting_bytes"): 1 / 3}
"""The config keys that bound the hub's large buffers, each with the share of the remaining memory that its default may
take. The two overlap, because events wait for the store in their rings. The rest is for connections, reads from the
store, and the allocator's overhead."""
MAX_SHARE: Final = 2 / 3
"""The share of the remaining memory above which a size that the user has set gets a warning."""


def fit_to_memory(config: HubConfig, limit: int | None) -> HubConfig:
    """Return the config with buffer sizes that fit into ``limit`` bytes of memory. None means no limit.

    Only defaults are lowered. A size that the user has set is kept, with a warning if it cannot fit.
    """
    if limit is None:
        return config
    available = limit - IDLE_BYTES
    for (name, key), share in SHARES.items():
        table = getattr(config, name)
        size = getattr(table, key)
        fitting = max(MIN_BUFFER_BYTES, int(available * share))
        if size <= fitting:
            continue
        if key not in table.model_fields_set:
            config = config.model_copy(update={name: table.model_copy(update={key: fitting})})
            log.info("%s.%s is %d MiB, to fit the memory limit of %d MiB", name, key, fitting // MIB, limit // MIB)
        elif size > available * MAX_SHARE:
            log.warning(
                "%s.%s is %d MiB, which does not fit the memory limit of %d MiB, so the kernel may kill the hub; "
                "raise the limit, or remove the key to get %d MiB",
                *(name, key, size // MIB, limit // MIB, fitting // MIB),
            )
    return config
