"""Sans-I/O state machines for RPC. A caller sends a request, the hub picks a provider, and each call ends exactly once.

caller         a spoke's outgoing calls
table          the hub's calls in flight
balancing      the hub's choice among the providers of an operation
answering      a spoke's incoming calls
result_cache   responses on direct connections, cached so that a resumed call runs only once
"""
