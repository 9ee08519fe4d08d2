"""Direct connections between spokes, on which calls bypass the hub."""
