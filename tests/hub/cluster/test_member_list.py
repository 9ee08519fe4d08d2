"""The URLs that a hub puts in a cluster ticket."""

import pytest

from broker import HubConfig
from broker.hub.cluster.member_list import MemberList
from broker.hub.cluster.secret import ClusterSecret
from broker.protocol.ticket import Ticket

SECRET = "ab" * 32
HUBS = [Ticket("1" * 64, ("10.0.0.1:4433",), hosts=("hub1:4433",)), Ticket("2" * 64, ("[fd00::2]:4433",))]
LOCAL_HUBS = [Ticket("1" * 64, ("127.0.0.1:4433",))]
ORIGINS = ["https://hubs.example.org", "https://app.example.org"]


@pytest.mark.parametrize(
    ("urls", "web", "bound", "hubs", "expected"),
    [
        (["wss://Example.org/hubs/ws"], {}, None, HUBS, ["https://example.org/hubs"]),
        ([], {"origins": ORIGINS, "proxies": ["10.0.0.9"]}, "0.0.0.0:80", HUBS, ORIGINS[:1]),
        ([], {"origins": ORIGINS}, "0.0.0.0:9464", HUBS, ["http://hub1:9464", "http://[fd00::2]:9464"]),
        ([], {}, "10.0.0.1:9464", HUBS, ["http://10.0.0.1:9464"]),
        ([], {}, "127.0.0.1:9464", HUBS, []),
        ([], {}, "127.0.0.1:9464", LOCAL_HUBS, ["http://127.0.0.1:9464"]),
        ([], {}, None, HUBS, []),
    ],
)
def test_a_ticket_has_the_configured_urls_or_those_that_spokes_can_reach(urls, web, bound, hubs, expected):
    config = HubConfig(store={"engine": "redis://127.0.0.1"}, cluster={"secret": SECRET, "urls": urls}, web=web)
    member_list = MemberList(config, ClusterSecret(bytes.fromhex(SECRET)), list)
    assert list(member_list.address(bound, hubs).urls) == expected
