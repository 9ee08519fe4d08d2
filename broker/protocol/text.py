"""Text: decoding it, escaping untrusted text for a terminal or a log, and counts with their noun."""

from __future__ import annotations

from typing import Final

__all__ = ["NotUtf8", "decode_text", "escape_unprintable", "format_count"]

SAFE_UNPRINTABLE: Final = "\u00a0\u00ad\u2007\u200c\u200d\u200e\u200f\u202f\u3000"
"""Characters that Python considers unprintable, but that Persian, emoji, French, Hebrew and Japanese text needs.

They are not escaped because, unlike other control and format characters, they do not move other characters.
"""


class NotUtf8(ValueError):
    """A file or body is in another encoding, or is not text. ``line`` is the first one that shows it."""

    def __init__(self, line: int) -> None:
        super().__init__(f"it is not UTF-8 text (line {line}); save it as UTF-8")


def decode_text(content: bytes) -> str:
    """Decode a text file or a body, which is UTF-8 with or without a byte order mark. Raises NotUtf8."""
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotUtf8(error.object.count(b"\n", 0, error.start) + 1) from None
    # ASCII text in UTF-16 without a byte order mark is valid UTF-8, but has zeros, which none of our formats allows.
    if (zero := text.find("\0")) >= 0:
        raise NotUtf8(text.count("\n", 0, zero) + 1)
    return text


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
