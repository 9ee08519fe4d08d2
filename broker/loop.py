"""An asyncio event loop that also runs the Rust extension's QUIC networking, which otherwise needs its own thread.

The implementation is in ``broker.runtime.loop``.
"""

from broker.runtime.loop import new_event_loop, push, run, run_network, watch

__all__ = ["new_event_loop", "push", "run", "run_network", "watch"]
