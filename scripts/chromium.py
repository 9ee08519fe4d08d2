"""Launches the installed Chromium for tests, screenshots and benchmarks, restricted to loopback addresses."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.async_api import Browser, async_playwright

UNUSED_FEATURES = "WebUIOmniboxPopup,WebUIOmniboxAimPopup,PreloadTopChromeWebUI,SpareRendererForSitePerProcess"
"""Features that start renderers in each new window, for an address bar that nobody sees or a page that never comes."""

# Chromium reads only the last --disable-features, so a second one would undo Playwright's.
LAUNCHER = """#!/bin/sh
for flag; do
    case $flag in --disable-features=*) flag=$flag,{features} ;; esac
    set -- "$@" "$flag"
    shift
done
exec {program} "$@"
"""


@contextmanager
def _without_unused_features(program: str) -> Iterator[Path]:
    """Yield a script that starts Chromium without `UNUSED_FEATURES`."""
    with TemporaryDirectory() as folder:
        script = Path(folder, "chromium")
        script.write_text(LAUNCHER.format(features=UNUSED_FEATURES, program=shlex.quote(program)))
        script.chmod(0o755)
        yield script


@contextmanager
def _without_network_changes() -> Iterator[dict[str, str | float | bool]]:
    """Yield an environment in which Chromium does not notice that the machine's addresses change.

    Chromium would abort its requests with ERR_NETWORK_CHANGED, even on loopback, whenever a container starts or stops.
    """
    with TemporaryDirectory() as folder:
        library = f"{folder}/no_netlink.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("no_netlink.c")], check=True)
        yield {**os.environ, "LD_PRELOAD": library}


@asynccontextmanager
async def chromium(*flags: str) -> AsyncIterator[Browser]:
    if (path := shutil.which("chromium")) is None:
        raise RuntimeError("chromium is not installed; run `make system-packages`")
    with _without_network_changes() as environment, _without_unused_features(path) as launcher:
        async with (
            async_playwright() as playwright,
            await playwright.chromium.launch(
                executable_path=launcher,
                args=[
                    "--no-proxy-server",
                    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
                    *flags,
                ],
                env=environment,
                ignore_default_args=["--disable-back-forward-cache"],
            ) as browser,
        ):
            yield browser
