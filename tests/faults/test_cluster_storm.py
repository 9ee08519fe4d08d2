"""Fixed rounds of the fault campaign (storm/cluster/): three hubs on Redis keep their promises in pairs of faults."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.faults.storm.cluster.campaign import SEED_TIMEOUT, run_seed
from tests.faults.storm.cluster.plan import draw

ROUNDS = {
    (141, 2): ("all-replicas", "cut both replicas", "kill primary machine"),
    (60, 2): ("sentinel", "replace replica", "cut primary machine"),
    (63, 0): ("sentinel", "boot with wrong date", "cut hub from redis"),
    (43, 0): ("lone", "fill with backlog", "restart primary"),
}
"""The set-up and the faults, by seed and round."""
EXERCISED = ("repaired", "acknowledged", "stream complete", "log complete", "group complete", "devices return")


def test_the_seeds_still_draw_these_rounds():
    for chosen, expected in ROUNDS.items():
        (one,) = draw(*chosen).rounds
        assert (one.setup, *(fault.kind for fault in one.faults)) == expected
        assert not one.may_lose


@pytest.mark.system
@pytest.mark.timeout(SEED_TIMEOUT)
@pytest.mark.extended
@pytest.mark.alone
def test_a_cluster_on_redis_keeps_what_it_acknowledges(tmp_path_factory):
    with ThreadPoolExecutor(len(ROUNDS)) as pool:
        runs = [pool.submit(run_seed, *chosen, tmp_path_factory.mktemp("seed")) for chosen in ROUNDS]
    results = [run.result() for run in runs]
    assert not any(result.findings.faults for result in results), "\n".join(map(str, results))
    assert all(result.findings.counts[name] for result in results for name in EXERCISED)
