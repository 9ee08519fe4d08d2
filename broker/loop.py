"""An asyncio event loop that also runs the network on its thread. Implemented in ``broker.runtime.loop``."""

from broker.runtime.loop import new_event_loop, push, run, run_network, watch

__all__ = ["new_event_loop", "push", "run", "run_network", "watch"]
