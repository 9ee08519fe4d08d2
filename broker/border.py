"""The earlier name of ``broker.runtime.ffi``, the boundary between Python and the Rust extension."""

from broker.runtime.ffi import Handler, SwarmHandler, attach, explain

__all__ = ["Handler", "SwarmHandler", "attach", "explain"]
