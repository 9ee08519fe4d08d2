"""Re-exports names of `broker.runtime.cpython`."""

from broker.runtime.cpython import error_in_progress, exit_in_progress

__all__ = ["error_in_progress", "exit_in_progress"]
