"""Text for a terminal or a log: escaping of untrusted text, and counts with their noun."""

from __future__ import annotations

from typing import Final

__all__ = ["escape_unprintable", "format_count"]

SAFE_UNPRINTABLE: Final = "\u00a0\u00ad\u2007\u200c\u200d\u200e\u200f\u202f\u3000"
"""Characters that Python considers unprintable, but that Persian, emoji, French, Hebrew and Japanese text needs.

They are not escaped because, unlike other control and format characters, they do not move other characters.
"""


def escape_unprintable(text: str, keep: str = "", *, json: bool = False) -> str:
    """Return ``text`` with escapes for the characters that could control a terminal or hide content.

    Characters in ``keep`` stay as they are. With ``json``, JSON escapes are used, so a JSON text keeps its meaning.
    """
    if text.isprintable():
        return text
    escape = _json_escape if json else _python_escape
    return "".join(c if c.isprintable() or c in SAFE_UNPRINTABLE or c in keep else escape(c) for c in text)


def format_count(count: int, noun: str) -> str:
    """Return a count with its noun in the singular or the regular plural: "1 event", "2 events"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _python_escape(character: str) -> str:
    return ascii(character)[1:-1]  # unlike a codec, this needs no import, which fails while Python exits


def _json_escape(character: str) -> str:
    units = character.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[at : at + 4]}" for at in range(0, len(units), 4))
