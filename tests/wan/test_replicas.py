"""Calls to the replicas of a service over the emulated network, with 20 to 80 ms between hosts."""

from itertools import count
from subprocess import PIPE

import pytest

from broker.lab.deployment import Deployment
from broker.lab.wan import address
from tests.faults.replica_rig import ReplicatedService

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


class ServiceOnHosts(ReplicatedService):
    """Runs each process on a host of its own."""

    def __init__(self, lab):
        super().__init__(lab.directory, lab.ticket)
        self._lab, self._hosts = lab, count(10)

    def launch(self, name, command):
        return self._lab.wan.namespace.start([*command, f"{address(next(self._hosts))}:0"], log=name, stdout=PIPE)


@pytest.mark.extended
async def test_only_calls_to_a_killed_replica_fail_and_none_runs_twice(tmp_path):
    async with Deployment(tmp_path) as lab:
        await lab.start_hub()
        with ServiceOnHosts(lab) as service:
            for name in ("old", "killed"):
                service.start("serve", name)
            service.start("call", "caller")
            await service.wait_for_shortcuts("caller", 2)
            service.start("serve", "new")
            await service.wait_for_shortcuts("caller", 3)
            await service.stop("old")
            await service.wait_for_shortcuts("caller", 2)
            service.processes["killed"].kill()
            await service.wait_for_shortcuts("caller", 1)
            failed = await service.finish("caller")
            assert all(
                error.startswith("TIMEOUT") or "killed" in error or "may have run" in error for error in failed.values()
            )
            assert failed.keys().isdisjoint([*service.ledger("old"), *service.ledger("new")])
