"""What a subscriber is handed. Not the wire: that is protocol/codec.py."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from broker.protocol.codec import Message
from broker.protocol.values import convert_to

__all__ = ["Event"]

T = TypeVar("T")


class Event(Message):
    """An event as it was published. ``type`` is its topic. Each listener is given its own; subscriptions of one spoke
    share ``detail``, so who changes it there takes a copy."""

    __slots__ = ()
    if TYPE_CHECKING:
        meta: dict[str, Any]
        """``author`` (NodeId), ``epoch``, ``seq`` and what else came with it. Of a datagram ``carrier`` says so, and
        there is neither ``epoch`` nor ``seq``."""

    def read(self, kind: type[T]) -> T:
        """Its detail as a pydantic model, a dataclass, or any other type that JSON can be. ValueError says what does
        not fit."""
        try:
            return convert_to(kind, self.detail)
        except ValueError as error:
            raise ValueError(f"{self.type}: {error}") from None

    @property
    def author(self) -> str:
        return str(self.meta.get("author", ""))

    @property
    def seq(self) -> int:
        return int(self.meta.get("seq", 0))

    @property
    def reliable(self) -> bool:
        """It has its place in a sequence, of which a verdict speaks. False for a datagram."""
        return "seq" in self.meta

    # Of subscriptions with a name. Elsewhere an event comes once, and nobody hears what became of it.

    @property
    def again(self) -> bool:
        """Some member of the name may have begun it before, or even finished it."""
        return False

    @property
    def tries(self) -> int:
        """How many have failed before this one."""
        return 0

    async def done(self, timeout: float | None = 30.0) -> None:
        """Acknowledge this event and wait until the hub has stored that. Does nothing outside a consumer group.

        The event's key is free from then on. A handler still counts towards ``at_once``, and a drain waits for it,
        until it returns.

        Raises:
            CallTimeout: No confirmation within ``timeout`` seconds. The acknowledgement may still be stored.
            Closed: The subscription ended first.
        """

    def retry(self, after: float | None = None) -> None:
        """This try has failed, as if :class:`Retry` were raised."""
        raise RuntimeError("only an event of a subscription with a name is tried again")
