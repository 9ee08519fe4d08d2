"""Scales patches down, so that small files have many segments."""

import hashlib

from broker.hub.exchange import makers, resemblance
from broker.protocol.files import Transfer
from tests.spoke.files.rig import STEP

SEGMENT = 32 * STEP


def scale_down(monkeypatch, segment=SEGMENT):
    monkeypatch.setattr(makers, "MAX_SEGMENT_BYTES", segment)
    monkeypatch.setattr(makers, "MAX_BASE_BYTES", 2 * segment)
    monkeypatch.setattr(makers, "COPIED_BLOCKS", 2)
    monkeypatch.setattr(resemblance, "MIN_BLOCK_BYTES", 2 * STEP)


def transfer_of(data, step=STEP):
    return Transfer(hashlib.sha256(data).hexdigest(), len(data), step, "author", "epoch", 1, 1, "finished")
