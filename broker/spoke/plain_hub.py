"""Words the refusal of a feature at a plain hub, which implements only the base specification.

A spoke knows two kinds of hub (`ConnectedHub.is_plain`). One of this package has every extension that the spoke uses,
apart from gossip, and a plain one has none.
"""

from __future__ import annotations

__all__ = ["unsupported"]


def unsupported(feature: str) -> str:
    """Return the text of the error or warning for a feature that a plain hub lacks."""
    return f"this hub has only the base protocol, so it does not support {feature}"
