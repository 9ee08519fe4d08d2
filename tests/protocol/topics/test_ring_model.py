"""The ring compared with a list of all accepted events, with subscribers that lag, seek, pause and refuse batches."""

from __future__ import annotations

import pytest
from hypothesis import settings

from tests.protocol.topics.ring_model_rig import Against

pytestmark = pytest.mark.slow


TestAgainst = Against.TestCase
TestAgainst.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)
