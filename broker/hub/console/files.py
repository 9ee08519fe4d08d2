"""Serves the static files of the web console and ``broker.js`` on the hub's HTTP port.

The files need no authentication because they contain no data about the hub. All data requires a login at ``/ws``.

``broker.js`` and its type declarations are also served as an npm package, for projects that use a bundler or Node.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import tarfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

from aiohttp import web

__all__ = ["routes"]

STATIC: Final = Path(__file__).with_name("static")
CONTENT_TYPES: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The console's Content-Security-Policy. Its last two directives make the browser refuse to parse any
string as HTML."""
HEADERS: Final = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
    "Vary": "Accept, Accept-Encoding",
    # Lets a page of any origin load broker.js, so that it can show an error that mentions web.origins.
    "Access-Control-Allow-Origin": "*",
}
ICON_CACHING: Final = "max-age=86400"
"""The icon's Cache-Control. Chromium reloads the icon at each page change, which would fail while the hub is down."""
MANIFEST: Final = STATIC / "package.json"


def routes(status: Callable[[], str]) -> list[web.RouteDef]:
    """Return the HTTP routes of the console. ``/`` serves the text from ``status`` to clients that do not
    accept HTML."""

    async def front(request: web.Request) -> web.Response:
        if "text/html" in request.headers.get("Accept", ""):
            return _file_response(request, STATIC / "index.html")
        return web.Response(text=status(), headers={"Cache-Control": "no-store"})

    async def file(request: web.Request) -> web.Response:
        return _file_response(request, files[request.path])

    files = {f"/{path.name}": path for path in STATIC.iterdir() if path.suffix in CONTENT_TYPES}
    return [web.get("/", front), web.get("/broker.tgz", serve_package), *(web.get(name, file) for name in files)]


def _file_response(request: web.Request, path: Path) -> web.Response:
    body, gzipped, tag = _read(path)
    headers = {**HEADERS, "ETag": tag}
    if path.suffix == ".svg":
        headers["Cache-Control"] = ICON_CACHING
    if request.headers.get("If-None-Match") == tag:
        return web.Response(status=304, headers=headers)
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        body = gzipped
        headers["Content-Encoding"] = "gzip"
    return web.Response(body=body, headers=headers, content_type=CONTENT_TYPES[path.suffix], charset="utf-8")


@cache
def _read(path: Path) -> tuple[bytes, bytes, str]:
    """Return a static file's content, its gzipped content and its ETag."""
    body = path.read_bytes()
    return body, gzip.compress(body, mtime=0), f'W/"{hashlib.sha256(body).hexdigest()[:16]}"'


async def serve_package(_: web.Request) -> web.Response:
    return web.Response(body=_tarball(), content_type="application/gzip", headers={"Cache-Control": "no-cache"})


@cache
def _tarball() -> bytes:
    """Return the package as ``npm pack`` lays it out. It has no timestamps, since lock files record its hash."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name in [MANIFEST.name, *json.loads(MANIFEST.read_bytes())["files"]]:
            content = MANIFEST.with_name(name).read_bytes()
            entry = tarfile.TarInfo(f"package/{name}")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return gzip.compress(packed.getvalue(), mtime=0)
