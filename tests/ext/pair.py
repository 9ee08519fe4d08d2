"""Test endpoints on loopback, with an inbox reader that waits for items and never sleeps."""

from __future__ import annotations

import select
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from broker import _gossip_ext as ext

# A busy machine is slow; a test that needs this long has failed.
TIMEOUT = 20.0


class Node:
    """An endpoint, and the items that were drained from its inbox and not yet consumed."""

    def __init__(self, secret: bytes | None = None, **options: Any) -> None:
        self.secret = secret or ext.generate_secret()
        self.endpoint = ext.Endpoint.bind(self.secret, **options)
        self.items: list[tuple[Any, ...]] = []

    @property
    def node_id(self) -> str:
        return self.endpoint.node_id

    def collect(self, wait: float) -> None:
        """Wait at most ``wait`` seconds for the inbox to become readable, and drain it into ``items``."""
        if select.select([self.endpoint.fileno()], [], [], wait)[0]:
            self.items += self.endpoint.drain()

    def wait(self, *kinds: int, conn: int | None = None, timeout: float = TIMEOUT) -> tuple[Any, ...]:
        """Wait for the first item of one of these kinds (for ``conn``, if given), and remove and return it."""
        deadline = time.monotonic() + timeout
        while True:
            for index, item in enumerate(self.items):
                if item[0] in kinds and conn in (None, item[1]):
                    return self.items.pop(index)
            left = deadline - time.monotonic()
            assert left > 0, f"no item of kind {kinds}; there are {[item[:2] for item in self.items]}"
            self.collect(left)

    def frames(self, conn: int, count: int, timeout: float = TIMEOUT) -> list[bytes]:
        """Return at least the next ``count`` payloads of ``conn``, including any that arrived with them."""
        got: list[bytes] = []
        while len(got) < count:
            got += self.wait(ext.FRAMES, conn=conn, timeout=timeout)[2]
        return got

    def dial(self, other: Node, token: int = 1) -> int:
        self.endpoint.dial(token, other.node_id, other.endpoint.addrs())
        item = self.wait(ext.OPENED, ext.DIAL_FAILED)
        assert item[0] == ext.OPENED, item
        return int(item[1])

    def kinds(self) -> list[int]:
        return [item[0] for item in self.items]


@contextmanager
def node(**options: Any) -> Iterator[Node]:
    ext.start_thread()
    made = Node(**options)
    try:
        yield made
    finally:
        made.endpoint.close()


@contextmanager
def hub(**options: Any) -> Iterator[Node]:
    """Yield a node that accepts and admits every peer, unless the options say otherwise."""
    with node(**({"accept": True, "open": True} | options)) as made:
        yield made


def connect(spoke: Node, to: Node) -> tuple[int, int]:
    """Dial and send a first frame. Return the connection's id at the spoke and at the other node."""
    near = spoke.dial(to)
    assert spoke.endpoint.send(near, b"hello")
    far = int(to.wait(ext.OPENED)[1])
    assert to.frames(far, 1) == [b"hello"]
    return near, far


def wait_until(condition: Any, timeout: float = TIMEOUT) -> None:
    """Poll a condition that has no descriptor to wait on, such as a counter."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true in time"
        select.select([], [], [], 0.005)
