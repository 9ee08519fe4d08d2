"""The commands that run NATS and Redis on loopback, and the TLS certificates that are generated for a run."""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections.abc import Iterable
from pathlib import Path

__all__ = ["PROGRAMS", "certificates", "check_installed", "free_port", "nats_command", "redis_command"]

PROGRAMS = {"nats": "nats-server", "jetstream": "nats-server", "redis": "redis-server", "mosquitto": "mosquitto"}


def certificates(directory: Path) -> dict[str, str]:
    """Create a CA and a P-256 certificate for 127.0.0.1 in ``directory``, and return the paths of the files."""
    files = {name: str(directory / f"{name}.pem") for name in ("ca", "ca_key", "cert", "key", "request")}
    (directory / "extensions").write_text("subjectAltName=IP:127.0.0.1\n")
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    last = ["-days", "90", "-extfile", str(directory / "extensions"), "-out", files["cert"]]
    for command in (
        ["req", "-x509", *key, "-subj", "/CN=bench CA", "-days", "90", "-keyout", files["ca_key"], "-out", files["ca"]],
        ["req", *key, "-subj", "/CN=127.0.0.1", "-keyout", files["key"], "-out", files["request"]],
        [
            "x509",
            "-req",
            "-in",
            files["request"],
            "-CA",
            files["ca"],
            "-CAkey",
            files["ca_key"],
            "-CAcreateserial",
            *last,
        ],
    ):
        subprocess.run(["openssl", *command], check=True, capture_output=True)
    return files


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def check_installed(systems: Iterable[str]) -> None:
    """Exit with a message if the server of one of ``systems`` is not installed."""
    for system in systems:
        if (name := PROGRAMS.get(system)) and shutil.which(name) is None:
            raise SystemExit(f"{name} is needed for this comparison; install it, or leave out {system} with --systems")


def nats_command(port: int, files: dict[str, str], data: Path | None = None) -> list[str]:
    """Return the command of a NATS server with TLS. With ``data``, it runs JetStream and stores streams there."""
    command = ["nats-server", "-a", "127.0.0.1", "-p", str(port), "--tls"]
    command += ["--tlscert", files["cert"], "--tlskey", files["key"]]
    return command + (["--jetstream", "--store_dir", str(data)] if data else [])


def redis_command(port: int, files: dict[str, str], data: Path | None = None) -> list[str]:
    """Return the command of a Redis server with TLS. With ``data``, which is created, it syncs every write there."""
    command = ["redis-server", "--bind", "127.0.0.1", "--port", "0", "--tls-port", str(port), "--save", ""]
    command += ["--tls-cert-file", files["cert"], "--tls-key-file", files["key"], "--tls-auth-clients", "no"]
    if data is None:
        return command
    data.mkdir(exist_ok=True)
    return [*command, "--dir", str(data), "--appendonly", "yes", "--appendfsync", "always"]


def local_redis(directory: Path) -> tuple[list[str], str]:
    """Return the command and the URL of a Redis server on a Unix socket, which syncs every write to ``directory``."""
    socket = directory / "redis.sock"
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--dir", str(directory), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]
    return command, f"unix://{socket}"
