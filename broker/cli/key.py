"""``broker key``: creates identities, as files or as tokens, and prints their NodeIds."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Annotated

import typer

from broker import keys
from broker.cli.options import Json
from broker.cli.output import dumps
from broker.protocol.access.login import TOKEN_PREFIX

__all__ = ["app"]

app = typer.Typer(name="key", help="Create and inspect identities (Ed25519 keys).", no_args_is_help=True)

KeyPath = Annotated[Path, typer.Argument(metavar="FILE", help="The identity file.", show_default=False)]


@app.command()
def new(
    file: KeyPath,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    json: Json = False,
) -> None:
    """Create an identity file that only its owner can read, and print its NodeId."""
    _show(file, keys.create(file, overwrite=force), json)


@app.command()
def show(file: KeyPath, json: Json = False) -> None:
    """Print the NodeId of an identity file, without its secret key."""
    _show(file, keys.load(file), json)


@app.command()
def token(json: Json = False) -> None:
    """Create an identity for WebSocket clients that cannot sign. Print its secret token, then its NodeId."""
    from broker import _gossip_ext as ext

    made = TOKEN_PREFIX + secrets.token_hex(32)
    node_id = ext.node_id(keys.secret_of(made))
    typer.echo(dumps({"token": made, "node_id": node_id}) if json else f"{made}\n{node_id}\n", nl=False)


def _show(file: Path, secret: bytes, json: bool) -> None:
    from broker import _gossip_ext as ext

    node_id = ext.node_id(secret)
    line = dumps({"node_id": node_id, "file": str(file)}) if json else node_id.encode() + b"\n"
    typer.echo(line, nl=False)
