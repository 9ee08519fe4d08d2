"""Outboxes, which keep events on a device's disk until the hub has acknowledged them (docs/decisions/0069)."""
