"""Serves ``broker.js`` and its type declarations as an npm package, for projects that use a bundler or Node."""

from __future__ import annotations

import gzip
import io
import json
import tarfile
from functools import cache
from pathlib import Path
from typing import Final

from aiohttp import web

__all__ = ["serve_package"]

MANIFEST: Final = Path(__file__).with_name("static") / "package.json"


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
