"""Decides from when a simulated hub and its spokes must know that the store was restored.

A marked restore is known at once. One from an unmarked copy is *revealed* when a witness has returned: a spoke process
that was connected for two seconds after a commit that the copy lacks, and has published or subscribed to one of those
events, or has connected anew since. The hub's own word does not count.
"""

from collections import Counter

__all__ = ["WATCH_INTERVAL", "Witnesses"]

WATCH_INTERVAL = 0.5
"""Seconds between two checks of the connections."""
WITNESSES_AFTER = 5
"""The checks at which a spoke must have been connected after the commit."""
HEARS_AFTER = 3
"""The checks after which the hub has what a connected spoke has sent, or the spoke what the hub has sent."""


class Witnesses:
    """Restores are numbered from 1. A copy may be restored more than once."""

    def __init__(self, count):
        self._count = count
        self.restores = self.revealed = 0
        """The latest restore, and the latest one of which the store must know."""
        self._revealed_in_copy, self._is_outdated = 0, False
        self._involved, self._witnesses = set(), set()
        self._old_connections = set()
        """Those that may have begun before the first commit that the copy lacks."""
        self._has_checked = False
        """Whether there was a check since that commit."""
        self._since_commit, self._since_restore, self._since_revealed = Counter(), Counter(), Counter()
        """For each spoke, the checks at which it was connected."""
        self._revealed_at_start = {}

    def on_copied(self):
        self._revealed_in_copy = self.revealed
        self._forget_commits()

    def _forget_commits(self):
        self._is_outdated = self._has_checked = False
        self._involved.clear()
        self._since_commit.clear()

    def on_commit(self, involved):
        """Note that an event was stored, with its publisher and its ordinary subscribers."""
        self._is_outdated = True
        self._involved.update(involved)

    def on_restored(self, *, is_marked):
        self.restores += 1
        self.revealed = self.restores if is_marked else self._revealed_in_copy
        self._witnesses = {spoke for spoke, checks in self._since_commit.items() if checks >= WITNESSES_AFTER}
        self._forget_commits()
        self._since_restore.clear()
        self._since_revealed.clear()

    def on_hub_started(self, hub):
        self._revealed_at_start[hub] = self.revealed

    def on_check(self, connections, connected):
        """Note each spoke's connection, and the spokes whose connection works."""
        self._since_restore.update(connected)
        if self._has_checked:
            self._involved.update(spoke for spoke in connected if connections[spoke] not in self._old_connections)
        else:
            self._old_connections, self._has_checked = set(connections.values()), self._is_outdated
        self._since_commit.update(self._involved.intersection(connected))
        if self.revealed == self.restores:
            self._since_revealed.update(connected)
        elif any(self._since_restore[spoke] >= HEARS_AFTER for spoke in self._witnesses):
            self.revealed = self.restores
            self._count("restores revealed by a witness")

    def known_to(self, spoke, hub):
        """Return the latest restore that a spoke must know of while it is connected to a hub process, or 0."""
        is_witness = spoke in self._witnesses and self._since_restore[spoke]
        if is_witness or self._since_revealed[spoke] >= HEARS_AFTER:
            return self.restores
        return self._revealed_at_start[hub]
