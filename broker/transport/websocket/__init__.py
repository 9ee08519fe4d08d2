"""The WebSocket transport, for browsers and for networks without UDP. Each protocol message is one WebSocket text
message.

framing.py implements the parts of RFC 6455 that picows does not. connection.py adapts a WebSocket to the transport
interface, and server.py and client.py implement the two sides of the login. hub/http/web.py decides which HTTP requests
may open a WebSocket.
"""
