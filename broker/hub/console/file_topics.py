"""Lists the topics that have files, for the console's Rollouts page. That page gets the rest from ``hub.receipts``."""

from __future__ import annotations

from typing import Final

from broker.hub.cluster_queries import KeyedRows
from broker.hub.files import FileSearch
from broker.hub.topics.topics import Topics

__all__ = ["list_file_topics"]

MAX_SEARCHES: Final = 200
"""The most first searches that one listing begins. After a restart, each idle topic needs one read of the store."""


def list_file_topics(topics: Topics, files: FileSearch) -> KeyedRows:
    """Return a row for each topic that is known to have a file, and search further topics for the next listing."""
    searches = 0
    names = []
    for name, state in topics.by_name.items():
        if searches < MAX_SEARCHES and not files.refresh(state):
            searches += 1
        if state.file_search.file is not None:
            names.append(name)
    return [(name, {"topic": name}) for name in sorted(names)]
