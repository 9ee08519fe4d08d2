"""The benchmark of a hub whose store is at its retention limit."""
