"""A redis-server for each test, configured to persist every write."""

import pytest

from tests.cli.conftest import start  # noqa: F401 - a fixture
from tests.redis.servers import DURABLE, RedisServer


@pytest.fixture
def server(tmp_path):
    with RedisServer(tmp_path / "redis", *DURABLE) as server:
        yield server
