"""Lets the hubs of a cluster find each other through their shared Redis, and forget those that have left.

Each hub renews a lease on a signed entry with its addresses. A hub has departed when its lease has ended and it has no
link to this hub. A hub that never had a lease, such as one that was off during a move to Redis, stays. No
lease expires for a hub that cannot store.

The keys, under ``broker:cluster:CLUSTER_ID:``:

leases     a sorted set of NodeIds by the end of their lease, in Redis's milliseconds; it also lists departed hubs,
           with the score 0 if they stopped in order
members    a hash with the signed entry of each hub whose lease has not ended
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from broker.errors import ConfigError
from broker.hub.cluster.links import ClusterLinks
from broker.hub.cluster.secret import ClusterSecret
from broker.hub.cluster_state import CLUSTER_IS_FULL, MAX_HUBS, Cluster
from broker.hub.store.redis_history import pairs
from broker.protocol.ticket import Ticket
from broker.redis.renewal import Renewal
from broker.redis.server import Command, RedisFails, Server, script
from broker.version import VERSION

__all__ = ["Membership", "has_been_member"]

log = logging.getLogger("broker.hub")

LEASE_SECONDS: Final = 5.0
RENEW_INTERVAL: Final = 0.5
"""Seconds between renewals of a hub's lease. Each renewal also reads the other hubs' entries."""
JOIN_POLL_INTERVAL: Final = 0.1
INTRODUCTION_TIMEOUT: Final = 2.0
"""Seconds for which a starting hub waits until the running hubs have read its entry. A killed one never does."""
RELEASE_TIMEOUT: Final = 1.0
MAX_LEASES: Final = 10_000
"""Maximum number of hubs, running or departed, that Redis lists."""
KEY_LIFETIME: Final = 30 * 86_400
"""Seconds after the last renewal at which Redis deletes a cluster's list of hubs."""
ID_KEY: Final = "broker:cluster:id"
"""The Redis key with the id of the cluster that owns the database. Only hubs with ``cluster.secret`` write it."""

# Takes the hub's NodeId, its entry, the lease in ms (0 releases it) and the NodeIds that the hub knows. Returns whether
# the hub has the lease, the running hubs' entries, the known hubs whose lease has ended, the number of all hubs, and
# the known hubs that have released their lease.
_RENEW: Final = f"""#!lua flags=allow-oom
local time, leases, members, own = redis.call('TIME'), KEYS[1], KEYS[2], ARGV[1]
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function runs(hub) return tonumber(redis.call('ZSCORE', leases, hub) or 0) > now end
local accepted = runs(own) or ARGV[3] == '0' or redis.call('ZCOUNT', leases, now + 1, '+inf') <= {MAX_HUBS}
if accepted then
  redis.call('ZADD', leases, ARGV[3] == '0' and 0 or now + ARGV[3], own)
  if redis.call('HGET', members, own) ~= ARGV[2] then redis.call('HSET', members, own, ARGV[2]) end
  redis.call('ZREMRANGEBYRANK', leases, 0, -{MAX_LEASES + 1})
  for _, key in ipairs(KEYS) do redis.call('EXPIRE', key, {KEY_LIFETIME}) end
end
for _, hub in ipairs(redis.call('HKEYS', members)) do
  if not runs(hub) then redis.call('HDEL', members, hub) end
end
local ended, released = {{}}, {{}}
for at = 4, #ARGV do
  if redis.call('ZSCORE', leases, ARGV[at]) and not runs(ARGV[at]) then ended[#ended + 1] = ARGV[at] end
  if redis.call('ZSCORE', leases, ARGV[at]) == '0' then released[#released + 1] = ARGV[at] end
end
return {{accepted and 1 or 0, redis.call('HGETALL', members), ended, redis.call('ZCARD', leases), released}}
"""
_CLAIM: Final = """#!lua flags=allow-oom
redis.call('SET', KEYS[1], ARGV[1], 'NX')
return redis.call('GET', KEYS[1])
"""


async def has_been_member(server: Server, secret: ClusterSecret, node_id: str) -> bool:
    """Return whether Redis lists a hub, running or departed, in the cluster of this secret."""
    return await server.execute(("ZSCORE", secret.redis_key("leases"), node_id)) is not None


class Membership:
    """Holds this hub's lease in Redis, and follows those of the other hubs.

    ``own_address`` returns this hub's NodeId and addresses.
    """

    def __init__(self, server: Server, cluster: Cluster, own_address: Callable[[], Ticket]) -> None:
        self._server = server
        self._cluster = cluster
        self._own_address = own_address
        self._secret = ClusterSecret(cluster.secret)
        self._entries: dict[str, dict[str, Any]] = {}
        """The entries of the other running hubs, as last read."""
        self._leased: set[str] = set()
        """The known hubs that have had a lease. Redis no longer lists them if it has lost its data."""
        self._released: list[str] = []
        """The known hubs that have ended their own lease, as last read."""
        self._has_lease = False
        self._expire_from = 0.0
        """The monotonic time before which no hub departs, because an outage of Redis has ended every lease."""

    async def check_secret(self, *, claim: bool) -> None:
        """Raise ConfigError if the Redis database belongs to hubs with another secret. With ``claim``, a database that
        has no owner becomes this cluster's."""
        cluster_id = self._secret.cluster_id
        owner = await self._server.execute(script(_CLAIM, [ID_KEY], cluster_id) if claim else ("GET", ID_KEY))
        if owner not in (None, cluster_id.encode()):
            raise ConfigError(
                f"{self._server.name} belongs to a cluster with another secret\n"
                "set cluster.secret as at its other hubs, or give this hub a database of its own "
                f"(redis://HOST:PORT/1). To change the cluster's secret, stop all its hubs and delete the Redis key "
                f"{ID_KEY}",
                key="cluster.secret",
            )

    async def join(self) -> None:
        """Take a lease, and add the running hubs to the cluster's state. Wait until they know this hub, so that they
        accept its connections and expect its events.

        Raises:
            ConfigError: The cluster is full.
            RedisFails: Redis cannot be used.
        """
        # By then, the lease of a killed hub that this one replaces has ended.
        place_deadline = time.monotonic() + LEASE_SECONDS + RENEW_INTERVAL
        introduction_deadline = time.monotonic() + INTRODUCTION_TIMEOUT
        while True:
            self._cluster.update_members(*await self._renew())
            now = time.monotonic()
            if self._has_lease:
                is_known = all(self._cluster.hub in entry["knows"] for entry in self._entries.values())
                if is_known or now > introduction_deadline:
                    return
            elif now > place_deadline:
                raise ConfigError(f"{CLUSTER_IS_FULL}\nstop one of them before you start this hub", key="cluster")
            else:  # the other hubs cannot learn of this one before it has a lease
                introduction_deadline = now + INTRODUCTION_TIMEOUT
            await asyncio.sleep(JOIN_POLL_INTERVAL)

    @contextlib.asynccontextmanager
    async def loading(self, url: str) -> AsyncIterator[None]:
        """Renew the lease from a thread during the block, which may occupy the event loop for longer than a lease."""
        thread = Renewal(url, self._renewal(LEASE_SECONDS, is_loading=True), RENEW_INTERVAL)
        thread.start()
        try:
            yield
        finally:
            thread.end()
            await asyncio.to_thread(thread.join)  # or a last renewal could follow `leave`

    async def follow(self, links: ClusterLinks) -> None:
        """Renew the lease and pass changes of the membership to ``links``, until cancelled."""
        problem = ""
        while True:
            before = problem
            known = set(self._cluster.others)
            try:
                running, ended = await self._renew()
                links.status.on_leases(self._entries.keys(), self._released, LEASE_SECONDS)
                links.status.on_loading(hub for hub, entry in self._entries.items() if entry.get("loading"))
                # Leases also expire at a primary that the other hubs have left, but that confirms no write.
                links.update_members(running, ended if links.can_store() else ended.intersection(self._released))
                problem = "" if self._has_lease else CLUSTER_IS_FULL
            except RedisFails as error:
                problem = str(error)
                self._expire_from = time.monotonic() + LEASE_SECONDS
            links.status.has_lease = not problem
            if problem and not before:
                log.warning("this hub cannot renew its membership, and keeps its list of hubs: %s", problem)
            if self._cluster.others.keys() <= known:  # otherwise a starting hub waits to hear that it is known
                await asyncio.sleep(RENEW_INTERVAL)

    async def leave(self) -> None:
        """End the lease, so that the other hubs forget this one immediately. If Redis is away, the lease expires."""
        if self._has_lease:
            with contextlib.suppress(RedisFails, TimeoutError):
                async with asyncio.timeout(RELEASE_TIMEOUT):
                    await self._server.execute(self._renewal(0))

    async def _renew(self) -> tuple[list[Ticket], set[str]]:
        """Renew the lease. Return the addresses of new and moved hubs, and the hubs whose lease has ended."""
        cluster = self._cluster
        sent_at = time.monotonic()
        accepted, fields, ended, count, released = await self._server.execute(self._renewal(LEASE_SECONDS))
        if (now := time.monotonic()) - sent_at > LEASE_SECONDS / 2:  # Redis stalled, for the other hubs too
            self._expire_from = now + LEASE_SECONDS
        self._has_lease, self._released = bool(accepted), [hub.decode() for hub in released]
        cluster.had_other_hubs |= count > 1
        before = self._entries
        self._entries = {}
        for field, signed in pairs(fields):
            hub = field.decode(errors="replace")
            if hub != cluster.hub and (entry := self._secret.verify(f"member {hub}", signed)) is not None:
                self._entries[hub] = entry
        moved = [
            Ticket.at(entry["address"])
            for hub, entry in self._entries.items()
            if hub not in cluster.others or entry["address"] != before.get(hub, {}).get("address")
        ]
        self._leased = (self._leased & cluster.others.keys()) | {hub.decode() for hub in ended} | self._entries.keys()
        return moved, (self._leased - self._entries.keys() if now >= self._expire_from else set())

    def _renewal(self, seconds: float, *, is_loading: bool = False) -> Command:
        hub = self._cluster.hub
        others = list(self._cluster.others)
        entry = {"address": self._own_address().place(), "knows": others, "version": VERSION, "loading": is_loading}
        keys = [self._secret.redis_key("leases"), self._secret.redis_key("members")]
        signed = self._secret.sign(f"member {hub}", entry)
        return script(_RENEW, keys, hub, signed, int(seconds * 1000), *others)
