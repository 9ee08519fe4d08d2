"""Key files, which hold the private key of a NodeId, and helpers for a hub's data directory.

A key file contains 32 secret bytes as 64 hex digits and a newline, and has mode 0600. Pass the result of `load` as the
``secret`` of a spoke to keep the same NodeId across restarts.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from broker.protocol.access.login import secret_of
from broker.runtime.files import FileWatcher as Watched
from broker.runtime.files import write_atomically
from broker.runtime.identity import check_node_ids, create, load, load_or_create, save
from broker.runtime.system import sync_directory

if TYPE_CHECKING:
    from broker.hub.data_dir import (
        HubState,
        admin_key_path,
        claim_data_dir,
        claim_node_id,
        key_path,
        read_state,
        write_state,
    )

__all__ = [
    "HubState",
    "Watched",
    "admin_key_path",
    "check_node_ids",
    "claim_data_dir",
    "claim_node_id",
    "create",
    "key_path",
    "load",
    "load_or_create",
    "read_state",
    "save",
    "secret_of",
    "sync_directory",
    "write_atomically",
    "write_state",
]


def __getattr__(name: str) -> Any:
    """Import the helpers for a hub's data directory on first use, so that a spoke that only loads a key does not import
    the hub."""
    if name in __all__:
        return getattr(import_module("broker.hub.data_dir"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
