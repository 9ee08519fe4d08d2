"""The signatures of the entries that a cluster stores in Redis."""

from broker.hub.cluster.secret import ClusterSecret


def test_an_entry_is_valid_only_with_its_own_field_value_and_secret():
    secret = ClusterSecret(bytes(32))
    entry = secret.sign("hub:1", 23)
    assert secret.verify("hub:1", entry) == 23
    assert secret.verify("hub:2", entry) is None
    assert secret.verify("hub:1", entry + b"4") is None
    assert secret.verify("hub:12", entry.removesuffix(b"23") + b"3") is None
    assert ClusterSecret(bytes(range(32))).verify("hub:1", entry) is None
