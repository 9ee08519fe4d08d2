"""The default sizes of a hub's buffers follow its memory limit. tests/testbed runs a hub under a real one."""

import pytest

from broker.config import HubConfig
from broker.hub.memory import fit_to_memory

MIB = 2**20


@pytest.mark.parametrize(
    ("limit", "rings", "waiting"),
    [(None, 1024, 256), (64_000 * MIB, 1024, 256), (1024 * MIB, 240, 256), (256 * MIB, 48, 64), (32 * MIB, 8, 8)],
)
def test_defaults_are_lowered_and_never_raised(limit, rings, waiting):
    config = fit_to_memory(HubConfig(topics={"max_topics": 7}), limit)
    assert (config.topics.log_bytes_total, config.store.waiting_bytes) == (rings * MIB, waiting * MIB)
    assert config.topics.max_topics == 7


@pytest.mark.parametrize(("size", "warns"), [(100, False), (1024, True)])
def test_a_size_that_the_user_set_is_kept_with_a_warning_if_it_cannot_fit(caplog, size, warns):
    config = fit_to_memory(HubConfig(topics={"log_bytes_total": size * MIB}), 256 * MIB)
    assert config.topics.log_bytes_total == size * MIB
    assert (f"topics.log_bytes_total is {size} MiB, which does not fit" in caplog.text) == warns
