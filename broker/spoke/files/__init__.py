"""Sends and receives files as ordinary events. protocol/files.py defines the terms."""
