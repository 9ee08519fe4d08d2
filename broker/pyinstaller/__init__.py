"""The hook with which PyInstaller packs a program that uses this package. An entry point leads it here."""

from __future__ import annotations

__all__ = ["hook_directories"]


def hook_directories() -> list[str]:
    return list(__path__)
