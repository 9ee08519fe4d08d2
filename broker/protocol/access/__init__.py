"""Access control without I/O: a hub's policy, replicated bans, WebSocket logins, and hub-signed permissions (grants)
for direct calls between spokes."""
