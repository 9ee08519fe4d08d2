"""Fixed rounds of the fault campaign (storm/cluster/): three hubs on Redis keep their promises in pairs of faults."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests import releases
from tests.faults.storm.cluster.campaign import SEED_TIMEOUT, run_seed
from tests.faults.storm.cluster.plan import RESTORE, draw
from tests.faults.storm.runner import last_release

ROUNDS = {
    (141, 2): ("all-replicas", "cut both replicas", "kill primary machine"),
    (60, 2): ("sentinel", "replace replica", "cut primary machine"),
    (63, 0): ("sentinel", "boot with wrong date", "cut hub from redis"),
    (43, 0): ("lone", "fill with backlog", "restart primary"),
}
"""The set-up and the faults, by seed and round."""
RESTORES = {14: "lone", 4: "sentinel"}
"""The set-ups of the seeds whose restores are played."""
EXERCISED = ("repaired", "acknowledged", "stream complete", "log complete", "group complete", "devices return")


def test_the_seeds_still_draw_these_rounds():
    for chosen, expected in ROUNDS.items():
        (one,) = draw(*chosen).rounds
        assert (one.setup, *(fault.kind for fault in one.faults)) == expected
        assert not one.may_lose
    assert {seed: draw(seed).setup for seed in RESTORES if draw(seed, RESTORE).rollback} == RESTORES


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


@pytest.mark.system
@pytest.mark.timeout(SEED_TIMEOUT)
@pytest.mark.extended
@pytest.mark.parametrize("seed", RESTORES, ids=RESTORES.get)
def test_a_witness_reveals_a_restore_of_all_servers(seed, tmp_path):
    result = run_seed(seed, RESTORE, tmp_path)
    assert not result.findings.faults, str(result)
    assert result.findings.counts["verdicts after a witness"]


@pytest.mark.system
@pytest.mark.timeout(releases.BUILD_TIMEOUT)
@pytest.mark.extended
def test_the_storm_finds_that_the_last_release_hides_a_restore(tmp_path):
    """This proves the checker on a real product. Delete it when 0.7.0 is no longer the last release."""
    result = run_seed(14, RESTORE, tmp_path, last_release(tmp_path))
    assert {"stream: false complete", "log: false complete"} <= result.findings.faults.keys(), str(result)
