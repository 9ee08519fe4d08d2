"""Re-exports names of `broker.protocol.progress_timeout`."""

from broker.protocol.progress_timeout import OUTAGE_TIMEOUT

__all__ = ["OUTAGE_TIMEOUT"]
