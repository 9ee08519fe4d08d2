"""Access control without I/O: a hub's policy, replicated bans, WebSocket logins, and signed grants for direct calls."""
