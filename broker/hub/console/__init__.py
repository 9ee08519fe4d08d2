"""The console and ``broker.js``: their files (static/, served by files.py), and what the hub tells them (watch.py,
health.py). The console is a spoke like any other, and can do what its NodeId may."""
