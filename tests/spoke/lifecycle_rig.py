"""Access to spoke internals for the lifecycle and in-memory tests."""


def secret_key(spoke):
    return spoke._secret


def shortcut_demands(spoke):
    """Return the call counts by which a spoke decides to open automatic direct connections."""
    return spoke._runtime.shortcuts._demands
