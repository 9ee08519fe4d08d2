"""The keys that administer a cluster, its secret in the config, and its limit of hubs."""

import secrets

import pytest

from broker import HubConfig, connect, keys
from broker import _gossip_ext as ext
from broker.cli import main
from broker.config import load_config
from broker.errors import AccessDenied, ConfigError, Refused
from broker.hub.cluster.secret import ClusterSecret
from broker.hub.cluster_state import MAX_HUBS, Cluster
from broker.protocol.ticket import Ticket
from tests.hub.cluster.rig import invite_ticket
from tests.redis.in_memory_rig import on_redis
from tests.rig import a_hub, until

SECRET = "12ab" * 16
STORE = '[store]\nengine = "redis://127.0.0.1:1"\n'


async def administers(key, hub):
    async with connect(hub.ticket, secret=key) as spoke:
        try:
            return bool(await spoke.call("hub.admissions"))
        except AccessDenied:
            return False


@pytest.mark.slow
async def test_an_admin_key_works_at_other_hubs_until_it_is_replaced_or_its_hub_is_denied(tmp_path):
    file = keys.admin_key_path(tmp_path / "one")
    async with a_hub(**on_redis(tmp_path / "one")) as one:
        key = keys.load(file)
        async with a_hub(**on_redis(tmp_path / "two"), join=invite_ticket(one, "realm").encode()) as two:
            await until(lambda: one.router.admission.policy.admins == two.router.admission.policy.admins)
            assert await administers(keys.load(keys.admin_key_path(tmp_path / "two")), one)
    async with a_hub(**on_redis(tmp_path / "two")) as two:
        assert await administers(key, two)
        file.unlink()
        async with a_hub(**on_redis(tmp_path / "one")) as one:
            await until(lambda: two.router.admission.policy.is_admin(ext.node_id(keys.load(file))))
        assert not await administers(key, two)
        two.reload(HubConfig(**on_redis(tmp_path / "two"), open=True, http="", admission={"deny": [one.node_id]}))
        assert not await administers(keys.load(file), two)


async def test_a_join_over_the_limit_is_refused():
    async with a_hub(**on_redis()) as hub:
        for _ in range(MAX_HUBS):
            hub.router.cluster.add(Ticket(ext.node_id(secrets.token_bytes(32))))
        with pytest.raises(Refused, match="9 hubs already, which is the limit\nto free the place"):
            async with a_hub(**on_redis(), join=invite_ticket(hub, "realm").encode()):
                pass


def test_a_data_directory_of_another_cluster_is_refused(tmp_path):
    own, other = (ext.node_id(secrets.token_bytes(32)) for _ in range(2))
    Cluster.with_secret(tmp_path, own, bytes(32)).add(Ticket(other, ("127.0.0.1:1",)))
    assert other in Cluster.with_secret(tmp_path, own, bytes(32)).others
    with pytest.raises(ConfigError, match=r"cluster\.secret.*another secret"):
        Cluster.with_secret(tmp_path, own, bytes.fromhex(SECRET))
    (tmp_path / "realm.key").unlink()
    assert not Cluster.with_secret(tmp_path, own, bytes.fromhex(SECRET)).others


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f'{STORE}[cluster]\nsecret = "{SECRET}"', "is valid"),
        (f'{STORE}[cluster]\nsecret = "{SECRET}x"', "cluster.secret: must be 64 hex digits"),
        (f'{STORE}[cluster]\nsecret = ["{SECRET}"]', "cluster.secret: input should be"),
        (f"{STORE}[cluster]\nsecret = {SECRET}", "not valid TOML"),
        (f'cluster = "{SECRET}"', "cluster: input should be"),
        (f'[cluster]\nsecret = "{SECRET}"', "cluster.secret needs a Redis URL"),
    ],
)
def test_check_never_shows_the_secret(tmp_path, capfd, text, expected):
    (file := tmp_path / "hub.toml").write_text(text)
    main(["check", str(file)])
    output = "".join(capfd.readouterr())
    assert expected in output
    assert SECRET[:12] not in output


@pytest.mark.slow
def test_the_administrators_key_derives_from_the_secret(tmp_path, capfd, monkeypatch):
    file, other = tmp_path / "admin.key", tmp_path / "other.key"
    assert main(["key", "admin", str(file)]) == 2
    assert "cluster.secret is not set" in capfd.readouterr().err
    monkeypatch.setenv("BROKER_CLUSTER_SECRET", SECRET)
    assert [main(["key", "admin", str(file)]) for _ in range(2)] == [0, 0]
    assert keys.load(file) == ClusterSecret(bytes.fromhex(SECRET)).admin_key()
    kept = keys.create(other)
    assert main(["key", "admin", str(other)]) == 2
    assert keys.load(other) == kept
    assert SECRET not in repr(load_config(overrides={"store.engine": "redis://127.0.0.1:1"}))
