"""Checks the settings of a device's exporters, such as node_exporter, and fetches their metrics."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

from broker.errors import ExecutionFailed
from broker.protocol.access.admissions import is_name
from broker.protocol.scrape import MAX_EXPORTERS, MAX_TEXT_BYTES, OWN
from broker.spoke.misuse import WrongTypeError

__all__ = ["check_exporters", "fetch"]

EXAMPLE_URL: Final = "http://127.0.0.1:9100/metrics"
HEADERS: Final = {"Accept": "text/plain; version=0.0.4", "Accept-Encoding": "identity"}
FETCH_SECONDS: Final = 60.0
"""The longest wait for an exporter. The deadline of the scrape usually comes first."""


def check_exporters(exporters: Mapping[str, str]) -> None:
    """Raise TypeError or ValueError unless these are valid URLs by name. No error quotes a URL, with its password."""
    if not isinstance(exporters, Mapping):
        raise WrongTypeError(f'exporters must be a dict, such as {{"node": "{EXAMPLE_URL}"}}')
    if len(exporters) > MAX_EXPORTERS:
        raise ValueError(f"a spoke can have {MAX_EXPORTERS} exporters, not {len(exporters)}")
    for name, url in exporters.items():
        if not is_name(name) or name == OWN:
            raise ValueError(f"an exporter's name must be 1 to 63 letters, digits, '_' and '-', and not {OWN!r}")
        if not _is_http_url(url):
            raise ValueError(f"the exporter {name} needs an HTTP URL, such as {EXAMPLE_URL}")


def _is_http_url(url: object) -> bool:
    try:
        parts = urlsplit(url if isinstance(url, str) else "")
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


async def fetch(name: str, url: str) -> bytes:
    """Return an exporter's metrics, or raise ExecutionFailed. Neither a redirect nor a proxy is followed."""
    import aiohttp  # a device without exporters does not load it

    text = bytearray()
    try:
        async with (
            aiohttp.ClientSession(auto_decompress=False, timeout=aiohttp.ClientTimeout(FETCH_SECONDS)) as session,
            session.get(url, headers=HEADERS, allow_redirects=False) as response,
        ):
            if response.status != HTTPStatus.OK:
                raise ExecutionFailed(f"the exporter {name} answered with the HTTP status {response.status}")
            async for chunk in response.content.iter_any():
                text += chunk
                if len(text) > MAX_TEXT_BYTES:
                    raise ExecutionFailed(f"the exporter {name} sent more than {MAX_TEXT_BYTES} bytes")
    except aiohttp.ClientConnectorError as error:
        raise ExecutionFailed(f"the exporter {name} cannot be reached: {error}") from None
    except (aiohttp.ClientError, OSError) as error:  # their text can quote the URL
        raise ExecutionFailed(f"the exporter {name} gave no complete answer ({type(error).__name__})") from None
    return bytes(text)
