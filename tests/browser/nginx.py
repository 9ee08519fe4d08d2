"""Runs real nginx with the example of docs/operate/websocket.md. Only its addresses and file names are replaced."""

import asyncio
import socket
import subprocess
import tomllib
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from tests.docs.blocks import parse
from tests.rig import until

PAGE = Path(__file__).parents[2] / "docs/operate/websocket.md"
BLOCKS = {block.tag: block.text for block in parse(PAGE.name, PAGE.read_text())}


def web_config(port):
    """Return the example's ``[web]`` table for nginx at ``https://localhost:PORT``."""
    return tomllib.loads(BLOCKS["toml"].replace("app.example.org", f"localhost:{port}"))["web"]


@contextmanager
def reserved_port():
    """Yield a port that only a socket with SO_REUSEPORT can bind, as nginx's does."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


@asynccontextmanager
async def nginx(folder, port, hub_address, site, *, without=None):
    """Yield the origin of nginx, which serves the hub at ``/hub/`` and ``site`` at ``/``.

    Its certificate is self-signed, in ``folder/fullchain.pem``. Lines that contain ``without`` are left out.
    """
    server = "\n".join(line for line in BLOCKS["nginx"].splitlines() if not without or without not in line)
    for example, actual in {
        "443 ssl": f"127.0.0.1:{port} ssl reuseport",
        "/etc/ssl/app": str(folder),
        "http://127.0.0.1:8000": site,
        "127.0.0.1:9464": hub_address,
    }.items():
        assert example in server
        server = server.replace(example, actual)
    await asyncio.to_thread(_write_files, folder, server)
    process = await asyncio.create_subprocess_exec("/usr/sbin/nginx", "-p", folder, "-e", "stderr", "-c", "nginx.conf")
    try:
        await until(lambda: process.returncode is not None or _is_listening(port))
        assert process.returncode is None
        yield f"https://localhost:{port}"
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


def _write_files(folder, server):
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2",
         "-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost",
         "-keyout", folder / "privkey.pem", "-out", folder / "fullchain.pem"],
        check=True, capture_output=True,
    )  # fmt: skip
    paths = "".join(f"{one}_temp_path {one};" for one in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid nginx.pid; events {{}}\nhttp {{ access_log off; {paths}\n{server}\n}}\n"
    )


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
