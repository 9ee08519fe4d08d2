"""Access to spoke internals for the lifecycle and in-memory tests."""


def secret_key(spoke):
    return spoke._secret


def shortcut_demands(spoke):
    """Return the call counts by which a spoke decides to open automatic direct connections."""
    return spoke._runtime.shortcuts._demands


def stop_reading(spoke):
    """Make a spoke miss everything that arrives from now on, as if its hub had frozen."""
    spoke._link._bound.detach()
