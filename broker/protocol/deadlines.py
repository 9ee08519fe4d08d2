"""Re-exports names of `broker.protocol.progress_timeout`."""

from broker.protocol.progress_timeout import Deadlines

__all__ = ["Deadlines"]
