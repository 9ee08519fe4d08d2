"""The version of the installed package, as set in pyproject.toml."""

from importlib.metadata import PackageNotFoundError, version

__all__ = ["VERSION"]

try:
    VERSION = version("iroh-broker")
except PackageNotFoundError:  # a source tree on the path, not installed
    VERSION = "0+unknown"
