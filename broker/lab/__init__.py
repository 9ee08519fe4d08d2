"""The testbed behind ``broker lab``: load generators, fault injection and emulated networks.

- node.py and observer.py generate traffic and check that it arrives.
- process_lab.py runs hubs and spokes as local processes, in the namespaces of network.py and internet.py.
- chaos.py runs the fault scenarios of scenarios.toml, and nat.py tests NAT traversal.
- deployment.py runs fleets of spokes on the emulated wide-area network of wan.py.
- experiment.py compares the carriers on that network (``broker lab run``).
"""
