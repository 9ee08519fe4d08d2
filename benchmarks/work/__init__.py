"""Counts the work that an event or a call causes, and compares it with a recorded budget."""
