"""Headers, an operation that returns them, and a middleware that adds them."""

from contextlib import contextmanager
from contextvars import ContextVar

from broker import Call, connect
from tests.rig import FAST, TIMEOUT

HEADERS = {"Request-Id": "7", "request-id": 'é "}\\\n😀', "seq": "", "author": "x"}
"""Names that differ only in case or that the metadata has too, and values that JSON must escape."""
TRACE = ContextVar("trace", default="none")


async def echo(call: Call):
    return dict(call.headers)


async def echoes(call: Call):
    for _ in range(2):
        yield dict(call.headers)


class Tracing:
    """A middleware that sends `TRACE` as a header, sets it for the duration of a message, and logs what it sees."""

    def __init__(self, name="trace", log=None):
        self.name, self.log = name, [] if log is None else log

    async def __call__(self, message, call_next):
        return await call_next(message)

    @contextmanager
    def outgoing(self, message):
        message.headers[self.name] = TRACE.get()
        self.log.append((self.name, message.kind, message.name))
        token = TRACE.set("inner")
        try:
            yield
        except Exception as error:
            self.log.append(type(error))
        finally:
            TRACE.reset(token)


def traced(ticket, *middleware):
    return connect(ticket, middleware=middleware, options=FAST, timeout=TIMEOUT)
