"""One sequence compared with sets of numbers, for any arrivals in any order."""

from __future__ import annotations

import pytest
from hypothesis import settings

from tests.protocol.topics.sequence_model_rig import Against

pytestmark = pytest.mark.slow


TestAgainst = Against.TestCase
TestAgainst.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)
