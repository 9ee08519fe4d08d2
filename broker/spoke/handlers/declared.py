"""Re-exports names of `broker.spoke.handlers.events`."""

from broker.spoke.handlers.events import Declared, GroupOptions, GroupSince

__all__ = ["Declared", "GroupOptions", "GroupSince"]
