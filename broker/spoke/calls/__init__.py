"""RPC in a spoke: making calls (client.py), serving them (server.py), and turning Python functions into operations."""
