"""The content of the files that tests send."""

import random


def content(seed, size=100_000):
    return random.Random(seed).randbytes(size)
