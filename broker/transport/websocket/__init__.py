"""The transport of browsers, and of networks without UDP: one message is one text message of a WebSocket.

framing.py is RFC 6455 as far as picows leaves it to us, connection.py makes a connection of ours of it, and server.py
and client.py are the two sides of the login. Which requests get so far is the hub's to say (hub/web.py).
"""
