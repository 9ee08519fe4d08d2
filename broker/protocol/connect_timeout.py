"""Re-exports names of `broker.protocol.progress_timeout`."""

from broker.protocol.progress_timeout import CONNECT_TIMEOUT, StepTimeout

__all__ = ["CONNECT_TIMEOUT", "StepTimeout"]
