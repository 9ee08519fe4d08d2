"""The replicas of a service are replaced while callers balance over direct connections to them."""

import pytest

from tests.faults.replica_rig import ReplicatedService
from tests.rig import a_hub

pytestmark = pytest.mark.slow


async def test_no_call_fails_or_runs_twice_in_a_rolling_deploy(tmp_path):
    async with a_hub() as hub:
        with ReplicatedService(tmp_path, hub.ticket) as service:
            for name in ("old-0", "old-1"):
                service.start("serve", name)
            service.start("call", "caller")
            await service.wait_for_shortcuts("caller", 2)
            for number in range(2):
                service.start("serve", f"new-{number}")
                await service.wait_for_shortcuts("caller", 3)
                await service.stop(f"old-{number}")
                await service.wait_for_shortcuts("caller", 2)
            assert await service.finish("caller") == {}
            assert all(service.ledger(f"new-{number}") for number in range(2))
