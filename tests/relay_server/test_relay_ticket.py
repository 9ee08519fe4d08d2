"""Relay tickets and pinned URLs as a user pastes them: what is tolerated, and how damage is reported."""

from __future__ import annotations

import copy
import textwrap
from pathlib import Path

import pytest

from broker import HubConfig
from broker import _gossip_ext as ext
from broker.config import load_config, relay_url
from broker.errors import ConfigError, TicketError
from broker.protocol.relay_ticket import encode_relay_ticket, relay_secrets
from broker.protocol.ticket import Ticket
from tests.rig import INVALID_NODE_ID

SECRET = bytes(range(32))
PIN = ext.node_id(bytes(32))
URL = f"https://{PIN}@relay.example:3340"
TICKET = encode_relay_ticket(URL, SECRET)


@pytest.mark.parametrize(
    "text", [TICKET, TICKET.upper(), f"  {TICKET}\r\n", textwrap.fill(TICKET, 80), textwrap.fill(TICKET, 5)]
)
def test_case_and_whitespace_are_ignored(text: str) -> None:
    for config in (load_config(None, {"BROKER_RELAYS": text}), HubConfig(relays=(text,))):
        assert config.relays == (URL,)
        assert relay_secrets(config.relays) == {URL: SECRET}


def test_a_copied_config_keeps_the_secret() -> None:
    config = HubConfig(relays=(TICKET, "https://other.example"))
    for made in (copy.deepcopy(config), HubConfig(relays=config.relays), HubConfig.model_validate(config.model_dump())):
        assert relay_secrets(made.relays) == {URL: SECRET}


@pytest.mark.slow
def test_every_cut_or_changed_ticket_is_refused_without_quoting_the_secret() -> None:
    places = range(1, len(TICKET))
    changed = [TICKET[:at] + ("b" if TICKET[at] == "a" else "a") + TICKET[at + 1 :] for at in places]
    cut = [text for at in places for text in (TICKET[:at], TICKET[at:])]
    for text in (*changed, *cut, f"'{TICKET}'", f"{TICKET}.", TICKET * 2, f"{URL} {TICKET}"):
        with pytest.raises(ConfigError, match="relay ticket") as refused:
            load_config(None, {}, {"relays": [text]})
        assert TICKET[20:40] not in str(refused.value)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (TICKET[:-1], "cut off or mistyped"),
        (f"{TICKET[:99]}0{TICKET[100:]}", "'0' at character 100"),
        (f"relay2{TICKET[6:]}", "upgrade the program"),
        ("relay1.example.org", "not a relay's URL"),
        (f"https://{PIN[1:]}@relay.example", "64 hex digits"),
        (f"https://{INVALID_NODE_ID}@relay.example", "public key"),
        ("https://user:password@relay.example", "64 hex digits"),
        (f"http://{PIN}@relay.example", "must start with https://"),
        (f"https://{PIN}", "ends after the pin"),
        (f"https://{PIN}@", "not a relay's URL"),
    ],
)
def test_the_error_names_the_damage(text: str, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        relay_url(text)


def test_a_pinned_url_has_one_spelling() -> None:
    assert relay_url(f" {URL.upper()}/\n") == URL
    assert relay_url(f"https://{PIN}@relay.example:443") == f"https://{PIN}@relay.example"


def test_a_setting_may_name_a_file_but_a_peers_url_may_not(tmp_path: Path) -> None:
    file = tmp_path / "relay.ticket"
    with pytest.raises(ConfigError, match="cannot be read"):
        load_config(None, {"BROKER_RELAYS": f"@{file}"})
    file.write_text(f"{TICKET}\n")
    assert relay_secrets(load_config(None, {"BROKER_RELAYS": f"@{file}"}).relays) == {URL: SECRET}
    with pytest.raises(ValueError, match="is not a relay's URL"):
        relay_url(f"@{file}")
    file.write_text("a password")
    with pytest.raises(ConfigError, match="holds neither") as caught:
        load_config(None, {"BROKER_RELAYS": f"@{file}"})
    assert "a password" not in str(caught.value)


def test_a_relays_strings_are_recognised_in_place_of_a_hubs_ticket() -> None:
    for text, name in ((TICKET, "a relay ticket"), (URL, "a relay's URL")):
        with pytest.raises(TicketError, match=f"this is {name}, which belongs after `--relay`"):
            Ticket.read(text)
