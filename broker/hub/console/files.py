"""The files of the console and ``broker.js`` on the hub's HTTP port. They are the same for everybody and tell nothing
of the hub: that takes a login at ``/ws``."""

from __future__ import annotations

import gzip
import hashlib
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
"""With the last two the browser itself refuses to read a string as HTML."""
HEADERS: Final = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
    "Vary": "Accept, Accept-Encoding",
    # A page of a foreign origin gets as far as an error that names web.origins.
    "Access-Control-Allow-Origin": "*",
}
ICON_CACHING: Final = "max-age=86400"
"""Chromium loads the icon again at each change of page, which without caching fails while the hub is unreachable."""


def routes(status: Callable[[], str]) -> list[web.RouteDef]:
    """``status`` is the text at ``/`` for whoever does not ask for HTML."""

    async def front(request: web.Request) -> web.Response:
        if "text/html" in request.headers.get("Accept", ""):
            return _file_response(request, STATIC / "index.html")
        return web.Response(text=status(), headers={"Cache-Control": "no-store"})

    async def file(request: web.Request) -> web.Response:
        return _file_response(request, files[request.path])

    files = {f"/{path.name}": path for path in STATIC.iterdir() if path.suffix in CONTENT_TYPES}
    return [web.get("/", front), *(web.get(name, file) for name in files)]


def _file_response(request: web.Request, path: Path) -> web.Response:
    body, packed, tag = _read(path)
    headers = {**HEADERS, "ETag": tag}
    if path.suffix == ".svg":
        headers["Cache-Control"] = ICON_CACHING
    if request.headers.get("If-None-Match") == tag:
        return web.Response(status=304, headers=headers)
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        body, headers["Content-Encoding"] = packed, "gzip"
    return web.Response(body=body, headers=headers, content_type=CONTENT_TYPES[path.suffix], charset="utf-8")


@cache
def _read(path: Path) -> tuple[bytes, bytes, str]:
    body = path.read_bytes()
    return body, gzip.compress(body, mtime=0), f'W/"{hashlib.sha256(body).hexdigest()[:16]}"'
