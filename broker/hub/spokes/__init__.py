"""The hub's management of spokes: registration, outgoing dials, and introductions for direct connections."""
