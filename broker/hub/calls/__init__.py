"""RPC through the hub: routes call messages with the call table (protocol/calls/table.py) and serves the hub's own
``hub.*`` operations."""
