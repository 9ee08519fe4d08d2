"""The hubs of a cluster find each other at new addresses, and report a hub that they cannot reach."""

from __future__ import annotations

import logging
from random import Random

import pytest

from broker import SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.hub.cluster import joining, peers
from broker.hub.cluster_state import MAX_HUBS, Cluster
from broker.protocol.ticket import Ticket
from tests.discovery.rig import FakeResolver, address_of, port_of
from tests.hub.access.rig import reload
from tests.hub.cluster.rig import invite_ticket, keep_stopped_hubs, two_hubs
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, MetricValues, a_hub, until


def peers_of(hub):
    families = [one for one in hub.router.metrics.registry.collect() if one.name == "broker_cluster_peer_up"]
    return {sample.labels["peer"]: sample.value for sample in families[0].samples}


async def form_cluster(tmp_path, one=None, two=None):
    """Let the hub `two` join the hub `one`, stop both, and return the invite and the second hub's NodeId."""
    async with a_hub(**on_redis(tmp_path / "one"), name="one", **one or {}) as first:
        assert peers_of(first) == {}
        invite = invite_ticket(first, "realm").encode()
        async with a_hub(**on_redis(tmp_path / "two"), join=invite, **two or {}) as second:
            await until(lambda: peers_of(second) == {"one": 1} and peers_of(first) == {second.node_id[:10]: 1})
            return invite, second.node_id


@pytest.mark.slow
async def test_an_unreachable_hub_has_a_metric_and_a_warning_also_after_a_restart(tmp_path, monkeypatch, caplog):
    keep_stopped_hubs(monkeypatch)
    monkeypatch.setattr(peers, "WARN_AFTER", 0.0)
    name = FakeResolver(monkeypatch).new_name()
    await form_cluster(tmp_path, one={"advertise": [f"{name}:1"]})
    caplog.clear()

    def warnings(text):
        return [one.message for one in caplog.records if one.levelno == logging.WARNING and text in one.message]

    async with a_hub(**on_redis(tmp_path / "two"), limits={"idle_timeout": 1.0}) as two:
        assert peers_of(two) == {"one": 0}
        await until(lambda: warnings("is unreachable"))
        async with a_hub(**on_redis(tmp_path / "one"), name="one") as one:
            await until(lambda: peers_of(two) == {"one": 1})
            (warning,) = warnings("is unreachable")
            assert warning.startswith(f"hub one ({one.node_id[:10]}) of this cluster is unreachable")
            assert f"the host name {name} cannot be resolved" in warning
            assert f"nobody answered at {address_of(one)}" in warning
            assert len(warnings("is reachable again")) == 1
        await until(lambda: peers_of(two) == {"one": 0})


async def test_a_retired_hub_is_neither_reported_nor_dialled(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    _, two = await form_cluster(tmp_path)
    async with a_hub(**on_redis(tmp_path / "one"), admission={"deny": [two]}) as one:
        assert peers_of(one) == {}
        assert one.router.dialling.rows() == []


@pytest.mark.slow
async def test_a_reload_retires_a_hub_and_takes_it_back(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    _, two = await form_cluster(tmp_path)
    async with a_hub(**on_redis(tmp_path / "one")) as one:
        reload(one, admission={"deny": [two]})
        assert (peers_of(one), one.router.dialling.rows()) == ({}, [])
        reload(one, admission={})
        assert [row["node_id"] for row in one.router.dialling.rows()] == [two]
        async with a_hub(**on_redis(tmp_path / "two")):
            await until(lambda: peers_of(one) == {two[:10]: 1})


async def test_a_hub_whose_port_is_closed_does_not_delay_the_next(monkeypatch):
    monkeypatch.setattr("broker.spoke.link.dialler.FAILOVER_DELAY", 1e6)
    async with a_hub() as stopped:
        first = Ticket.decode(stopped.ticket)
    async with a_hub() as hub:
        ticket = Ticket(first.node_id, first.addrs, others=(Ticket.decode(hub.ticket),))
        async with connect(ticket, options=SpokeOptions(dial_timeout=600), timeout=TIMEOUT) as spoke:
            assert spoke.hub_node_id == hub.node_id


@pytest.mark.slow
@pytest.mark.parametrize("given", ["ticket", "rewritten file"])
async def test_join_supplies_the_new_address_of_a_known_hub(tmp_path, monkeypatch, given):
    monkeypatch.setattr(joining, "FILE_POLL_INTERVAL", 0.01)
    invite, _ = await form_cluster(tmp_path)
    file = tmp_path / "join"
    file.write_text(invite)
    async with a_hub(**on_redis(tmp_path / "one"), name="one", bind="127.0.0.2:0") as one:
        join = one.ticket if given == "ticket" else f"@{file}"
        async with a_hub(**on_redis(tmp_path / "two"), bind="127.0.0.3:0", join=join) as two:
            file.write_text(one.ticket)
            await until(lambda: peers_of(two) == {"one": 1})
            await until(lambda: Ticket.decode(two.ticket).others[0].addrs == (address_of(one),))


async def test_a_hub_joins_by_name_and_passes_the_names_on(tmp_path, monkeypatch):
    dns = FakeResolver(monkeypatch)
    async with a_hub(**on_redis(tmp_path / "one")) as one:
        by_name = f"{dns.new_name('127.0.0.1')}:{port_of(one)}"
        invite = Ticket(one.node_id, secret=invite_ticket(one, "realm").secret, hosts=(by_name,))
        host = f"{dns.new_name()}:1"
        async with a_hub(**on_redis(), join=invite.encode(), advertise=[host]):
            await until(lambda: list(peers_of(one).values()) == [1])
            assert Ticket.decode(one.ticket).others[0].hosts == (host,)


def test_only_a_hub_itself_replaces_its_stored_addresses():
    own, sender, third = (ext.node_id(bytes([n]) * 32) for n in range(3))
    cluster = Cluster.load(None, own, Random(1))

    def state(address, **more):
        return {"base": 1, "kept": {}, "hubs": [{"id": one, "addrs": [address], **more} for one in (sender, third)]}

    assert cluster.merge(state("10.0.0.1:1", hosts=["hub:1"]), sender)
    assert cluster.merge(state("10.0.0.2:1"), sender)
    assert cluster.others == {
        sender: Ticket(sender, ("10.0.0.2:1",)),
        third: Ticket(third, ("10.0.0.1:1",), hosts=("hub:1",)),
    }


def test_a_hub_learns_of_all_others_in_a_full_cluster():
    sender, own, *rest = ids = [ext.node_id(bytes([n]) * 32) for n in range(MAX_HUBS + 1)]
    cluster = Cluster.load(None, own, Random(1))
    cluster.merge({"base": 1, "kept": {}, "hubs": [{"id": one, "addrs": ["127.0.0.1:1"]} for one in ids]}, sender)
    assert list(cluster.others) == [sender, *rest]


async def test_a_healthy_cluster_lists_no_dial_as_disconnected(tmp_path):
    async with two_hubs(tmp_path) as hubs:
        await until(lambda: [row["connected"] for hub in hubs for row in hub.router.dialling.rows()] == [True])


async def test_presence_that_a_full_table_drops_is_counted(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.groups.presence.MAX_PRESENT", 1)
    monkeypatch.setattr("broker.hub.groups.presence.MAX_HUBS", 0)  # the table then holds one spoke
    async with two_hubs(tmp_path) as (one, two), connect(one.ticket, presence=True) as first:
        await until(lambda: f"hub.presence.{first.node_id}" in two.router.topics.by_name)
        assert MetricValues(one)("limited_total", limit="presence") == 0
        async with connect(two.ticket, presence=True):
            await until(lambda: MetricValues(one)("limited_total", limit="presence"))
