"""The package's version. A test checks that it is the one in pyproject.toml.

Every spoke tells it to its hub, and reading it with ``importlib.metadata`` would slow each program's start.
"""

__all__ = ["VERSION"]

VERSION = "0.8.0"
