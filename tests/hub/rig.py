"""Helpers that reach into the private state of a hub or spoke, where the hub's tests have no public way to do so."""

from copy import copy


def disconnect_from_hub(spoke, reason):
    """Make a spoke drop its connection to the hub from its own side."""
    spoke._link.disconnect(reason)


def full_peer_list_frames(hub, added, removed):
    """Return the frames in which a hub would send a full ``hub.peers`` list."""
    peers, frames = copy(hub.router.swarms.members.peers), []
    peers._queue = lambda _peer, frame: frames.append(frame)
    peers._send(1, added, removed, full=True)
    return frames


def set_swarm_generations(cluster, base, overrides):
    """Set a cluster's base swarm generation and its overrides by topic."""
    cluster._base, cluster._overrides = base, dict(overrides)


def cached_datagram_topics(hub):
    """Return the topics whose datagram routes a hub has cached, oldest first."""
    return list(hub.router.datagrams._routes)


def shared_batch_count(lagging):
    """Return the number of framed batches that are cached for lagging subscribers."""
    return len(lagging._packed)
