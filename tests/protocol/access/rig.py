"""Access to internals that the policy tests need."""

from __future__ import annotations

from broker.protocol.access.policy import Action, Permissions


def cached_decisions(permissions: Permissions, action: Action) -> dict[str, bool]:
    """Return the cache of decisions for one action."""
    return permissions._cache[action]
