"""Helpers for running JavaScript in the browser tests."""

import asyncio

import pytest

from tests.rig import TIMEOUT

IN_A_BROWSER = [pytest.mark.system, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]


async def run(page, code, given=None):
    """Run ``code`` in the page as the body of an async function with the argument ``given``."""
    return await page.evaluate(f"async given => {{ {code} }}", given)


async def wait_for_value(page, expression, wanted=True):
    """Wait until a JavaScript expression equals ``wanted``.

    Python does the polling, because a test may have replaced the page's timers and the console's CSP forbids eval.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + TIMEOUT
    while (found := await page.evaluate(expression)) != wanted and loop.time() < end:  # noqa: ASYNC110
        await asyncio.sleep(0.03)
    assert found == wanted, f"{expression} is {str(found)[:500]}"
