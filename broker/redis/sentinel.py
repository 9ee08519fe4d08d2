"""Finds the Redis primary through Sentinel, and notices when another server is promoted.

redis-py asks only when it connects. But after a planned failover the former primary stays up and accepts writes for
about ten seconds, and then discards them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from redis.asyncio import ConnectionPool
from redis.exceptions import AuthenticationError, RedisError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError

from broker.redis.causes import WRONG_HOST_ADVICE, is_wrong_host
from broker.redis.diagnosis import identify
from broker.runtime.tasks import cancel_and_wait

__all__ = ["Sentinels"]

log = logging.getLogger("broker.redis")

POLL_INTERVAL: Final = 0.25
"""Seconds between two questions to Sentinel for the primary's address."""
ANSWER_TIMEOUT: Final = 1.0
"""Seconds for which a sentinel's answer is awaited."""
ANSWER_LIFE: Final = 3.0
"""Seconds for which the last answer of a slow sentinel still counts."""
STRAGGLER_TIMEOUT: Final = 0.1
"""Seconds for which the other sentinels' answers are awaited once one has named a primary."""
PRIORITY_INTERVAL: Final = 2.0
"""Seconds between two questions to Sentinel for the replicas' priorities."""
REMEMBERED_WARNINGS: Final = 64

Address = tuple[str, int]


@functools.lru_cache(REMEMBERED_WARNINGS)
def _warn_once(text: str) -> None:
    """Log a warning once in this process, in which a hub has several clients with many connections."""
    log.warning("%s", text)


class _Answer(NamedTuple):
    """One sentinel's view of the primary, which is no older than the monotonic time ``asked_at``.

    Attributes:
        epoch: Rises with each failover.
        is_down, is_replacing: Whether the sentinel cannot reach that primary, and whether it leads a failover from it.
        replicas, sentinels: How many of each it knows, including itself.
    """

    asked_at: float
    epoch: int
    primary: Address
    is_down: bool
    is_replacing: bool
    replicas: int
    sentinels: int


class Sentinels:
    """The sentinels that monitor one primary. It takes the place of redis-py's ``Sentinel`` in a connection pool.

    Args:
        options: redis-py's options for the connections to the sentinels.
        on_switch: Called when the sentinels name another primary than before.
    """

    def __init__(
        self, addresses: Sequence[Address], name: str, options: Mapping[str, Any], on_switch: Callable[[], None]
    ) -> None:
        self._name = name
        self._on_switch = on_switch
        self._connections = [
            ConnectionPool(host=host, port=port, **options).make_connection()  # type: ignore[no-untyped-call]
            for host, port in addresses
        ]
        self._questions: dict[Any, asyncio.Task[_Answer | Exception]] = {}
        """The latest question on each connection to a sentinel."""
        self._answers: dict[Any, _Answer] = {}
        """The latest answer on each of those connections, however old."""
        self._primary: Address | None = None
        self._polling: asyncio.Task[None] | None = None
        self.priorities: list[int] = []
        """The ``replica-priority`` of each running replica, and of each that Sentinel would prefer to one of those if
        it came back, in ascending order."""
        self._priorities_due = -math.inf

    @property
    def endorsed_at(self) -> float:
        """The latest monotonic time at which too many sentinels backed the primary for the others to replace it.

        It is infinite if they know no replica to promote.
        """
        if not any(one.replicas for one in self._answers.values()):
            return math.inf
        current = [one for one in self._answers.values() if one.primary == self._primary]
        times = sorted(one.asked_at for one in current if not one.is_down)
        needed = (len(self._connections) + 1) // 2
        is_replacing = any(one.is_replacing and one.asked_at > time.monotonic() - ANSWER_LIFE for one in current)
        return -math.inf if is_replacing or len(times) < needed else times[-needed]

    @property
    def unlisted(self) -> int:
        """The number of the primary's sentinels whose addresses were not given."""
        return max([0, *(one.sentinels - len(self._connections) for one in self._answers.values())])

    async def discover_master(self, _name: str) -> Address:
        """Return the primary's address, and follow it from now on. Raises a RedisError if no sentinel names one."""
        if self._primary is None:
            self._primary = await self._find_primary()
        self._polling = self._polling or asyncio.create_task(self._poll(), name="broker-sentinel")
        return self._primary

    async def aclose(self) -> None:
        tasks = [*self._questions.values(), *filter(None, [self._polling])]
        self._primary = self._polling = None
        self._questions = {}
        await cancel_and_wait(*tasks)
        with contextlib.suppress(TimeoutError):  # TLS needs a round trip to close, and the event loop may end next
            async with asyncio.timeout(ANSWER_TIMEOUT):
                await asyncio.gather(*(one.disconnect() for one in self._connections), return_exceptions=True)

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            with contextlib.suppress(RedisError):  # while no sentinel answers, the primary stays the same
                before, self._primary = self._primary, await self._find_primary()
                if self._primary != before:
                    self._on_switch()

    async def _find_primary(self) -> Address:
        """Ask all sentinels. Where they disagree, the one that knows of the latest failover is right."""
        for connection in self._connections:
            if connection not in self._questions or self._questions[connection].done():
                self._questions[connection] = asyncio.create_task(self._ask(connection))
        questions = list(self._questions.values())
        for question in asyncio.as_completed(questions):
            if not isinstance(await question, Exception):
                await asyncio.wait(questions, timeout=STRAGGLER_TIMEOUT)
                break
        answers = [one.result() for one in questions if one.done()]
        if found := [one for one in answers if not isinstance(one, Exception)]:
            self._warn_of_wrong_hosts()
            if 2 * len(found) <= len(questions):  # these few may have missed a failover
                found = list(self._answers.values())
            return max(found, key=lambda one: (one.epoch, one.primary == self._primary)).primary
        reasons = "; ".join(
            f"{connection.host}:{connection.port}: {str(error) or f'no answer within {ANSWER_TIMEOUT:g} s'}"
            for connection, error in zip(self._connections, answers, strict=True)
        )
        refused = all(isinstance(one, AuthenticationError) for one in answers)
        failure = AuthenticationError if refused else RedisConnectionError
        causes = ExceptionGroup("the sentinels' errors", [one for one in answers if isinstance(one, Exception)])
        raise failure(f"no sentinel names a primary ({reasons})") from causes

    def _warn_of_wrong_hosts(self) -> None:
        """Name each sentinel that is left out for its certificate. No error does so while another one answers."""
        for connection, question in self._questions.items():
            if question.done() and isinstance(error := question.result(), Exception) and is_wrong_host(error):
                _warn_once(
                    f"the sentinel at {connection.host}:{connection.port} is not used, because its certificate is for "
                    f"another host: {WRONG_HOST_ADVICE}"
                )

    async def _ask(self, connection: Any) -> _Answer | Exception:
        """Return one sentinel's answer, or the reason why it gave none."""
        asked_at = time.monotonic()
        # The second command names the promoted server immediately; the first does so only when the failover has ended.
        commands = [("SENTINEL", "MASTER", self._name), ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._name)]
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT):
                await connection.send_packed_command(connection.pack_commands(commands), check_health=False)
                state, address = [await connection.read_response() for _ in commands]
            fields = dict(zip(state[::2], state[1::2], strict=True))
            flags = fields[b"flags"].split(b",") if address == [fields[b"ip"], fields[b"port"]] else []
            answer = self._answers[connection] = _Answer(
                asked_at=asked_at,
                epoch=int(fields[b"config-epoch"]),
                primary=(address[0].decode(), int(address[1])),
                is_down=b"s_down" in flags,
                is_replacing=b"failover_in_progress" in flags,
                replicas=int(fields[b"num-slaves"]),
                sentinels=int(fields[b"num-other-sentinels"]) + 1,
            )
            if asked_at >= self._priorities_due:
                self._priorities_due = asked_at + PRIORITY_INTERVAL
                await self._ask_priorities(connection)
            return answer
        except (RedisError, OSError, ValueError, TypeError, LookupError) as error:
            await connection.disconnect(nowait=True)
            if isinstance(error, ResponseError) and (identity := await identify(connection)):
                return error if identity.mode == "sentinel" else ResponseError("this server is not a sentinel")
            return error

    async def _ask_priorities(self, connection: Any) -> None:
        with contextlib.suppress(ResponseError):  # an ACL may allow only the commands that find the primary
            async with asyncio.timeout(ANSWER_TIMEOUT):
                await connection.send_command("SENTINEL", "REPLICAS", self._name, check_health=False)
                rows = [dict(zip(one[::2], one[1::2], strict=True)) for one in await connection.read_response()]
            # Sentinel lists removed replicas for ever, and shows the default priority until it has a replica's INFO.
            known = [one for one in rows if one[b"master-host"] != b"?"]
            running = [int(one[b"slave-priority"]) for one in known if b"s_down" not in one[b"flags"]]
            down = [int(one[b"slave-priority"]) for one in known if b"s_down" in one[b"flags"]]
            last_choice = max((one or math.inf for one in running), default=0)  # 0 is never promoted
            self.priorities = sorted([*running, *(one for one in down if 0 < one < last_choice)])
