"""Every text file and body is read in the same way: as UTF-8 up to a limit, or else with one error that says why."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from broker import _gossip_ext as ext
from broker import keys
from broker.cli.options import read_json
from broker.config import load_config
from broker.config.values import relay_setting
from broker.discovery.relays import read_authorities
from broker.discovery.ticket_file import read_ticket
from broker.errors import ConfigError, UsageError
from broker.http_server.certificate import check_certificate
from broker.lab.authority import Authority
from broker.lab.scenario import FILE, scenarios
from broker.relay import RelayConfig, check_files
from tests.cli.processes import cli
from tests.hub.http_rig import CONFIG, post
from tests.rig import a_hub

SECRET = b"k" * 32
PEM = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


class Format(NamedTuple):
    text: str
    read: Callable[[Path], object]


FORMATS = {
    "config": Format('# a hub\nname = "Zoë"\n', lambda file: load_config(file, {})),
    "scenarios": Format(FILE.read_text(), scenarios),
    "key": Format(f"{SECRET.hex()}\n", keys.load),
    "ticket": Format("hub1abc\n", lambda file: read_ticket(f"@{file}")),
    "relay ticket": Format("https://relay.example\n", lambda file: relay_setting(f"@{file}")),
    "allow file": Format(f"{ext.node_id(SECRET)}\n# one\n", lambda file: check_files(RelayConfig(allow_file=file))),
    "authorities": Format(PEM, read_authorities),
    "argument": Format('{\n"name": "Zoë"}\n', lambda file: read_json(f"@{file}", "DATA")),
}
each_format = pytest.mark.parametrize("format", FORMATS.values(), ids=list(FORMATS))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (path := tmp_path / "file").touch(0o600)
    return path


def refusal(format: Format, file: Path) -> str:
    with pytest.raises((UsageError, ValueError)) as raised:
        format.read(file)
    assert str(file) in str(raised.value)
    return str(raised.value)


@each_format
def test_a_byte_order_mark_and_crlf_change_nothing(format: Format, file: Path) -> None:
    file.write_text(format.text, "utf-8")
    plain = format.read(file)
    file.write_text(format.text, "utf-8-sig", newline="\r\n")
    assert format.read(file) == plain


@each_format
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_utf_16_is_refused(format: Format, encoding: str, file: Path) -> None:
    file.write_text(format.text, encoding)
    assert "it is not UTF-8 text (line " in refusal(format, file)


@each_format
@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
def test_the_first_line_in_another_encoding_is_named(format: Format, mark: bytes, file: Path) -> None:
    file.write_bytes(mark + "\n\n\né".encode("latin-1"))
    assert "it is not UTF-8 text (line 4); save it as UTF-8" in refusal(format, file)


@pytest.mark.slow
@each_format
def test_a_huge_file_is_not_read_whole(format: Format, file: Path) -> None:
    with file.open("wb") as stream:
        stream.truncate(1 << 40)
    assert "it is larger than " in refusal(format, file)


@pytest.mark.parametrize("name", ["cert", "key"])
def test_a_certificate_and_its_key_are_text_too(name: str, tmp_path: Path) -> None:
    issued = Authority(tmp_path).issue("hub", ["localhost"])
    text = (file := getattr(issued, name)).read_text()
    file.write_text(text, "utf-8-sig", newline="\r\n")
    check_certificate(issued.cert, issued.key)
    file.write_text(text, "utf-16")
    with pytest.raises(ConfigError, match=f"{file} cannot be read: it is not UTF-8 text"):
        check_certificate(issued.cert, issued.key)


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16", "utf-16-le"])
async def test_a_body_in_another_encoding_is_refused(encoding: str) -> None:
    async with a_hub(**CONFIG) as hub:
        status, answer = await post(hub, "publish/t.a", '"Zoë"'.encode(encoding))
    assert (status, answer["message"]) == (
        400,
        "the body cannot be read: it is not UTF-8 text (line 1); save it as UTF-8",
    )


def test_only_text_on_the_command_line_gets_advice_about_quotes(file: Path) -> None:
    file.write_text("hello")
    assert "quotes" in cli("pub", "x", "t", "hello").stderr
    assert cli("pub", "x", "t", f"@{file}").stderr.startswith(f"error: DATA from {file} is not JSON: ")
    assert "quotes" not in cli("pub", "x", "t", f"@{file}").stderr
    assert "DATA is not UTF-8 text" in cli("pub", "x", "t", '"Zo\udceb"').stderr


@pytest.mark.parametrize("name", ["config", "scenarios"])
@pytest.mark.parametrize(
    "text",
    ["a = " + "[" * 2_000 + "]" * 2_000, "a = " + "[" * 300 + "]" * 300, "a." * 2_000 + "a = 1"],
    ids=["lists", "fewer lists", "dotted key"],
)
def test_deeply_nested_toml_is_refused(name: str, text: str, file: Path) -> None:
    file.write_text(text)
    assert "nested deeper than 32 levels" in refusal(FORMATS[name], file)
