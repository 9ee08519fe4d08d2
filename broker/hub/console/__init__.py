"""The web console and the JavaScript client ``broker.js``.

files.py serves the files in static/, watch.py streams the hub's lists to the console, broadcasts.py lists who has a
broadcast, history.py reads a topic's recent events, and health.py evaluates alerts. The console connects as an ordinary
spoke, so the scopes of its NodeId decide what it may do.
"""
