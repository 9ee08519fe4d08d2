"""The hub's access control: admission of connections, invites and bans, and the resource limits of each NodeId."""
