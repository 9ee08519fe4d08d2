"""A redis-server for each test, configured to persist every write."""

from tests.cli.rig import start  # noqa: F401 - a fixture
from tests.redis.rig import server  # noqa: F401 - a fixture
