"""A hub or a listening spoke that is bound to IPv4 and IPv6. tests/nat/test_addresses.py has real networks."""

from __future__ import annotations

import socket
from contextlib import contextmanager

import pytest

from broker import HubConfig, Spoke, SpokeOptions, connect
from broker.config import load_config
from broker.errors import BindError, ConfigError
from broker.protocol.ticket import Ticket
from tests.rig import TIMEOUT, a_hub

BOTH = "127.0.0.1:0,[::1]:0"


def addresses(hub):
    return sorted(Ticket.decode(hub.ticket).addrs)


def port_of(address):
    return int(address.rpartition(":")[2])


@contextmanager
def occupied(host, port=0):
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as held:
        held.bind((host, port))
        yield held.getsockname()[1]


def test_every_source_gives_the_same_string(tmp_path):
    both = "0.0.0.0:4433,[::]:4433"
    (file := tmp_path / "hub.toml").write_text('bind = ["0.0.0.0:4433", "[::0]:4433"]')
    assert load_config(file, env={}).bind == both
    assert load_config(env={"BROKER_BIND": "0.0.0.0:4433, [::]:4433"}).bind == both
    assert HubConfig(bind=("0.0.0.0:4433", "[::]:4433")).bind == both
    assert HubConfig.model_validate(HubConfig(bind=both).model_dump()).bind == both
    assert HubConfig(bind="localhost:1").bind == "127.0.0.1:1"


@pytest.mark.parametrize("value", ["[]", "[1]", "1", '["0.0.0.0:1", "::"]', '"0.0.0.0:1,"'])
def test_a_wrong_value_is_reported_with_its_line(tmp_path, value):
    (file := tmp_path / "hub.toml").write_text(f"open = true\nbind = {value}")
    with pytest.raises(ConfigError) as caught:
        load_config(file, env={})
    assert (caught.value.key, caught.value.line) == ("bind", 2)


@pytest.mark.slow
async def test_both_families_are_served_at_one_port_that_is_remembered(tmp_path):
    async with a_hub(bind=BOTH, data=tmp_path) as hub:
        first = addresses(hub)
        assert first == [f"127.0.0.1:{port_of(first[0])}", f"[::1]:{port_of(first[0])}"]
    async with a_hub(bind="[::1]:0", data=tmp_path) as hub:
        assert addresses(hub) == first[1:]
    async with a_hub(bind=BOTH, data=tmp_path) as hub:
        for address in first:
            async with connect(f"{hub.node_id}@{address}", timeout=TIMEOUT) as spoke:
                assert spoke.stats().remote_addr in first


@pytest.mark.slow
async def test_a_free_port_beside_a_fixed_one_is_remembered(tmp_path):
    with occupied("127.0.0.1") as port:
        bind = f"127.0.0.1:{port},[::1]:0"
    async with a_hub(bind=bind, data=tmp_path) as hub:
        first = addresses(hub)
    async with a_hub(bind=bind, data=tmp_path) as hub:
        assert addresses(hub) == first


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
async def test_the_start_fails_if_one_address_is_taken(order):
    with occupied("::1") as port:
        bind = [f"127.0.0.1:{port}", f"[::1]:{port}"][::order]
        with pytest.raises(BindError, match=rf"cannot bind \[::1\]:{port}: Address already in use"):
            async with a_hub(bind=bind):
                pass
        with pytest.raises(BindError, match=rf"cannot bind \[::1\]:{port}"):
            Spoke(options=SpokeOptions(accept=True, bind=",".join(bind))).listen()
    with occupied("127.0.0.1", port):  # the other address has been released
        pass


async def test_the_start_fails_if_the_machine_lacks_the_second_address():
    with pytest.raises(BindError, match=r"cannot bind \[2001:db8::1\]:\d+: .*\nthis machine has no such address"):
        async with a_hub(bind="127.0.0.1:0,[2001:db8::1]:0"):
            pass


@pytest.mark.slow
async def test_a_remembered_port_that_is_taken_in_the_second_family_is_explained(tmp_path):
    async with a_hub(data=tmp_path) as hub:
        port = port_of(addresses(hub)[0])
    with occupied("::1", port), pytest.raises(BindError, match="this port is in the tickets"):
        async with a_hub(bind=BOTH, data=tmp_path):
            pass


async def test_the_last_address_of_a_family_is_used_with_a_warning(caplog):
    async with a_hub(bind=["127.0.0.2:0", "127.0.0.3:0"]) as hub:
        assert [address.partition(":")[0] for address in addresses(hub)] == ["127.0.0.3"]
    assert "127.0.0.3:0 replaces 127.0.0.2:0" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bind", "advertise", "missing"),
    [("[::1]:0", "127.0.0.9:9", "IPv4"), ("127.0.0.1:0", "[::1]:9", "IPv6"), (BOTH, "[::1]:9", None)],
)
async def test_advertising_a_family_that_is_not_bound_is_warned_of(caplog, bind, advertise, missing):
    spoke = Spoke(options=SpokeOptions(accept=True, bind=bind, advertise=(advertise,)))
    async with a_hub(bind=bind, advertise=[advertise]):
        spoke.listen()
        await spoke.close()
    warnings = [message for message in caplog.messages if message.startswith("advertise:")]
    assert len(warnings) == (2 if missing else 0)
    assert all(f"no {missing} address is bound" in message for message in warnings)
