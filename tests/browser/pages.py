"""What the browser tests share."""

import asyncio

import pytest

from tests.rig import PATIENCE

IN_A_BROWSER = [pytest.mark.system, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]


async def run(page, code, given=None):
    """The body of an async function; ``given`` is known there."""
    return await page.evaluate(f"async given => {{ {code} }}", given)


async def wait_for_value(page, expression, wanted=True):
    """Polled from here: the page's own timers may be a test's, and the console's policy forbids eval."""
    loop = asyncio.get_running_loop()
    end = loop.time() + PATIENCE
    while (found := await page.evaluate(expression)) != wanted and loop.time() < end:  # noqa: ASYNC110
        await asyncio.sleep(0.03)
    assert found == wanted, f"{expression} is {str(found)[:500]}"
