"""A spoke's connection to its hub (dialling, reconnecting, failover) and the admission of incoming connections."""
