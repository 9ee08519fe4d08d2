"""Access to hub internals for the Redis tests."""


def unsent_proxy_bytes(hub):
    """Return the bytes from the group coordinator that a hub has not yet passed on to its members."""
    return sum(len(frame) for frames in hub.router.coordinator._unsent.values() for frame in frames)
