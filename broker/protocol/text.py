"""Text of others that people will see: what of it may reach a terminal as it is, and how the rest is written."""

from __future__ import annotations

from typing import Final

__all__ = ["escape_unprintable"]

SAFE_UNPRINTABLE: Final = "\u00a0\u00ad\u2007\u200c\u200d\u200e\u200f\u202f\u3000"
"""Python calls them unprintable, and Persian, emoji, French, Hebrew and Japanese are written with them. They move no
other character, as what is left out here does."""


def escape_unprintable(text: str, keep: str = "", *, json: bool = False) -> str:
    """With escapes in the place of what could steer a terminal or hide what is there, but for what is in ``keep``. Of a
    ``json`` text they are JSON's, and it means the same."""
    if text.isprintable():
        return text
    escape = _json_escape if json else _python_escape
    return "".join(c if c.isprintable() or c in SAFE_UNPRINTABLE or c in keep else escape(c) for c in text)


def _python_escape(character: str) -> str:
    return character.encode("unicode_escape").decode()


def _json_escape(character: str) -> str:
    units = character.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[at : at + 4]}" for at in range(0, len(units), 4))
