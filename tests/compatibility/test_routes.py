"""The released HTTP routes, which routes.txt lists, still answer."""

from pathlib import Path

import aiohttp

from tests.monitoring.servers_rig import servers

ROUTES = [line for line in Path(__file__).with_name("routes.txt").read_text().splitlines() if not line.startswith("#")]


async def test_released_routes_answer():
    wrong = {}
    async with servers() as addresses, aiohttp.ClientSession() as http:
        for line in ROUTES:
            program, method, path, *statuses = line.split()
            async with http.request(method, f"http://{addresses[program]}{path}") as response:
                if str(response.status) not in statuses:
                    wrong[line] = response.status
    assert wrong == {}
