"""The earlier name of ``broker.runtime.ffi``, the boundary between Python and the Rust extension."""

from broker.protocol.dial_findings import DialFinding, Fact, as_message
from broker.runtime import ffi
from broker.runtime.ffi import Handler, SwarmHandler, attach

__all__ = ["Handler", "SwarmHandler", "attach", "explain"]


def explain(message: str) -> str:
    """Reword the message of a failed dial for the user. Programs may pass a copy of its text, which has no findings."""
    if "invalid peer certificate" in message:
        message = as_message([DialFinding(Fact.WRONG_NODE, message.partition(": ")[0])])
    return ffi.explain(message)
