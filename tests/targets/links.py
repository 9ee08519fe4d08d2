"""Old names of the helpers in rig.py, which tests/redis still imports."""

from tests.targets.rig import EventRecorder, dispatch

__all__ = ["Ear", "dispatch"]


class Ear(EventRecorder):
    hears = EventRecorder.wait_for
