"""Finds a starting hub's cluster, by its data directory, ``cluster.secret`` or ``--join``, and makes a hub on Redis a
member for as long as it runs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from random import SystemRandom

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.errors import ConfigError
from broker.hub.access.admission import Admission
from broker.hub.cluster.joining import check_can_leave, join_cluster
from broker.hub.cluster.links import ClusterLinks
from broker.hub.cluster.membership import Membership, has_been_member
from broker.hub.cluster.secret import ClusterSecret
from broker.hub.cluster.stored_access import StoredAccess
from broker.hub.cluster_state import Cluster
from broker.hub.store.redis import RedisStore
from broker.protocol.ticket import Ticket
from broker.redis.server import Server
from broker.runtime.off_loop import finish_in_thread

__all__ = ["RedisCluster", "load_or_join_cluster", "redis_cluster"]

log = logging.getLogger("broker.hub")


async def load_or_join_cluster(
    config: HubConfig, endpoint: ext.Endpoint, own: Ticket, ticket: Ticket | None, redis: RedisStore | None
) -> Cluster:
    """Load the hub's cluster state, or join the cluster of ``ticket``, which waits for one of its hubs.

    The join counts as done only if the saved state lists other hubs: an earlier run may have been killed while joining,
    or may have run alone. A hub with ``cluster.secret`` needs no join.
    """
    if config.cluster.secret is not None:
        return await finish_in_thread(
            Cluster.with_secret, config.data, own.node_id, bytes.fromhex(config.cluster.secret)
        )
    cluster = await finish_in_thread(Cluster.load, config.data, own.node_id, SystemRandom())
    if redis is None:
        _make_single(config, cluster)
        return cluster
    if ticket is None or ticket.node_id in (*cluster.hubs, *cluster.departed):
        return cluster
    async with aclosing(Server(redis.url)) as server:
        if await has_been_member(server, ClusterSecret(cluster.secret), ticket.node_id):
            return cluster
    if cluster.others:
        raise ConfigError(
            f"{config.data} belongs to a different cluster than the hub {ticket.node_id[:10]} in the ticket: its "
            f"hubs are {', '.join(one[:10] for one in cluster.others)}\n"
            "join with an empty data directory, restore that hub's former data directory, or omit --join",
            key="join",
        )
    message = await join_cluster(endpoint, ticket, own, redis.loaded.head.capability)
    return await finish_in_thread(Cluster.from_message, config.data, own.node_id, message)


def _make_single(config: HubConfig, cluster: Cluster) -> None:
    """Make a hub without Redis forget the other hubs."""
    check_can_leave(config, cluster)
    if cluster.others:
        log.warning("this hub has left its cluster, and is a single hub from now on")
    cluster.leave()


class RedisCluster:
    """A hub's part in a cluster on Redis: its lease, and the stored admissions, bans and invites."""

    def __init__(self, server: Server, cluster: Cluster, own_address: Callable[[], Ticket]) -> None:
        self.membership = Membership(server, cluster, own_address)
        self.access = StoredAccess(server, cluster)
        self.loading = AsyncExitStack()
        """Renews the lease. The hub closes it when it has loaded, and its event loop is free to do that."""

    @asynccontextmanager
    async def following(self, links: ClusterLinks, admission: Admission) -> AsyncIterator[None]:
        """Apply what Redis has to the hub's components, and follow its changes for the duration of the block."""
        self.access.attach(links, admission)
        await self.access.settle()
        admission.state.digests()  # now, because the first link would compute them while the hub serves
        tasks = [
            asyncio.create_task(self.membership.follow(links), name="broker-membership"),
            asyncio.create_task(self.access.follow(), name="broker-stored-access"),
        ]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self.access.close()


@asynccontextmanager
async def redis_cluster(url: str, cluster: Cluster, own_address: Callable[[], Ticket]) -> AsyncIterator[RedisCluster]:
    """Make the hub a member of its cluster in Redis for the duration of the block, which starts once ``cluster`` has
    the running hubs and the stored swarm generations.

    Raises:
        ConfigError: The database belongs to hubs with another secret, or the cluster is full.
        RedisFails: Redis cannot be used.
    """
    async with aclosing(Server(url)) as server:
        shared = RedisCluster(server, cluster, own_address)
        await shared.membership.check_secret(claim=False)
        try:
            await shared.membership.join()
            async with shared.loading:
                await shared.loading.enter_async_context(shared.membership.loading(url))
                await shared.access.load()
                yield shared
        finally:
            await shared.membership.leave()
