"""Files saved by a Windows editor are accepted: with a byte order mark or in UTF-16, and with CRLF line endings."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker import _gossip_ext as ext
from broker import keys
from broker.config import load_config
from broker.discovery.ticket_file import read_ticket
from broker.relay.server import RelayConfig, _AllowList

SECRET = b"k" * 32


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_key_ticket_and_allow_files_are_read(tmp_path: Path, encoding: str) -> None:
    def saved(text: str) -> Path:
        file = tmp_path / "file"
        file.write_bytes(text.replace("\n", "\r\n").encode(encoding))
        file.chmod(0o600)
        return file

    node_id = ext.node_id(SECRET)
    assert load_config(saved("# a hub\nopen = true\n"), {}).open
    assert keys.load(saved(f"{SECRET.hex()}\n")) == SECRET
    assert read_ticket(f"@{saved('hub1abc')}") == "hub1abc"
    assert _AllowList(RelayConfig(allow_file=saved(f"# one\n{node_id}\n"))).read() == [node_id]
