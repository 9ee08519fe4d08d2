"""Distributed tracing with OpenTelemetry: a middleware that creates spans and carries their context in headers.

This module needs the extra ``iroh-broker[otel]``. It uses only OpenTelemetry's API; the application installs and
configures the SDK.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import orjson

try:
    from opentelemetry import context, propagate, trace
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode, TracerProvider
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "broker.otel needs OpenTelemetry: pip install 'iroh-broker[otel]'", name=error.name
    ) from error

from broker.errors import CallError, ExecutionFailed
from broker.events import Event
from broker.protocol.headers import MAX_HEADERS_BYTES
from broker.spoke.handlers.pipeline import Call
from broker.spoke.outgoing import Outgoing
from broker.version import VERSION

__all__ = ["OpenTelemetry"]

log = logging.getLogger(__name__)

_SYSTEM = "iroh_broker"
_MAX_CONTEXT_BYTES = MAX_HEADERS_BYTES // 2
"""The limit of the propagator's fields, which leaves space for the headers of middleware that runs later."""
_SEGMENT = re.compile(r"[^./]+")
_ID = re.compile(r"^\d|\d\D*\d")
"""Finds an id in a segment of a name: a leading digit, or two digits. Words such as ``v2`` and ``s3`` are not ids."""

_Attributes = dict[str, str | int | bool]


class OpenTelemetry:
    """A middleware that traces publishes, calls and their handlers: ``Spoke(middleware=[OpenTelemetry()])``.

    The global propagator writes the trace context and baggage to each outgoing message's headers, and reads them before
    a handler runs. Without an SDK, no spans are recorded and no traces are started. One instance can serve several
    spokes and threads.

    Args:
        tracer_provider: The provider of the spans. None uses the global one, which may also be set later.
    """

    def __init__(self, tracer_provider: TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer(__name__, VERSION, tracer_provider)
        self._drops = 0

    async def __call__(self, message: Event | Call, call_next: Callable[[Any], Awaitable[Any]]) -> Any:
        """Run a handler in a consumer or server span whose parent is the sender's span.

        Args:
            message: The incoming event or call.
            call_next: The next middleware, or the handler.
        Returns:
            The result of ``call_next``.
        """
        sender = _extract(message.headers)
        if isinstance(message, Event):
            name, attributes = _describe_event("process", "process", message.topic)
            attributes |= _describe_delivery(message)
            span = self._tracer.start_span(name, sender, SpanKind.CONSUMER, attributes, _links_to(sender))
        else:
            name, attributes = _describe_call(message.operation)
            span = self._tracer.start_span(name, sender, SpanKind.SERVER, attributes)
        token = context.attach(trace.set_span_in_context(span, sender))
        try:
            with _recording(span, rpc=not isinstance(message, Event)):
                result = await call_next(message)
                if (retry := getattr(message, "_asked_retry", None)) is not None:  # event.retry() does not raise
                    _record_failure(span, retry)
                return result
        finally:
            context.detach(token)

    @contextmanager
    def outgoing(self, message: Outgoing) -> Iterator[None]:
        """Surround a publish or call with a producer or client span, and add the span's context to the headers.

        Args:
            message: The outgoing event or call.
        """
        links: list[Link] = []
        if message.kind == "publish":
            # The messaging conventions keep a context that the publisher put in the headers, as an outbox does.
            links = _links_to(_extract(message.headers))
            name, attributes = _describe_event("publish", "send", message.name)
            span = self._tracer.start_span(name, None, SpanKind.PRODUCER, attributes, links)
        else:
            name, attributes = _describe_call(message.name)
            span = self._tracer.start_span(name, None, SpanKind.CLIENT, attributes)
        # The span does not become the current one: the caller's own code runs between the items of a stream.
        with _recording(span, rpc=message.kind != "publish"):
            if not links:
                self._inject(span, message.headers)
            yield

    def _inject(self, span: Span, headers: dict[str, str]) -> None:
        """Add a span's context and the current baggage to headers, except for fields that do not fit.

        Baggage can come from a web client, whose oversized value must not make the message fail."""
        fields: dict[str, str] = {}
        propagate.inject(fields, trace.set_span_in_context(span))
        dropped = []
        while fields and (
            len(orjson.dumps(fields)) > _MAX_CONTEXT_BYTES or len(orjson.dumps(headers | fields)) > MAX_HEADERS_BYTES
        ):
            dropped.append(max(fields, key=lambda name: len(fields[name])))
            del fields[dropped[-1]]
        headers.update(fields)
        if dropped:
            span.set_attribute(f"{_SYSTEM}.dropped_headers", dropped)
            self._drops += 1
            if self._drops.bit_count() == 1:  # at each power of two, so that a web client cannot flood the log
                log.warning(
                    "sent a message without %s (%d such messages so far): trace context and baggage must fit in "
                    "%d bytes, and all headers in %d",
                    " and ".join(dropped),
                    self._drops,
                    _MAX_CONTEXT_BYTES,
                    MAX_HEADERS_BYTES,
                )


def _extract(headers: Mapping[str, str]) -> Context:
    """Return the context in a message's headers, with nothing inherited from the context of the running code."""
    return propagate.extract(headers, Context())


def _links_to(sender: Context) -> list[Link]:
    span = trace.get_current_span(sender).get_span_context()
    return [Link(span)] if span.is_valid else []


def _template(name: str) -> str:
    """Replace the ids in a topic or operation name with ``*``, so that the number of span names stays small."""
    return _SEGMENT.sub(lambda segment: "*" if _ID.search(segment[0]) else segment[0], name)


def _describe_event(operation: str, operation_type: str, topic: str) -> tuple[str, _Attributes]:
    """Return the name and the attributes of a messaging span."""
    attributes: _Attributes = {
        "messaging.system": _SYSTEM,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation_type,
        "messaging.destination.name": topic,
    }
    if (template := _template(topic)) != topic:
        attributes["messaging.destination.template"] = template
    return f"{operation} {template}", attributes


def _describe_delivery(event: Event) -> _Attributes:
    attributes: _Attributes = {}
    if event.id is not None:
        attributes["messaging.message.id"] = event.id
    if event.group is not None:
        attributes["messaging.consumer.group.name"] = event.group
        attributes[f"messaging.{_SYSTEM}.attempt"] = event.tries + 1
        attributes[f"messaging.{_SYSTEM}.redelivered"] = event.redelivered
    return attributes


def _describe_call(operation: str) -> tuple[str, _Attributes]:
    """Return the name and the attributes of an RPC span."""
    method = _template(operation)
    attributes: _Attributes = {"rpc.system.name": _SYSTEM, "rpc.method": method}
    if method != operation:
        attributes["rpc.method_original"] = operation
    return method, attributes


@contextmanager
def _recording(span: Span, *, rpc: bool) -> Iterator[None]:
    """Record the outcome of a block on a span, and end the span."""
    try:
        yield
    except (asyncio.CancelledError, GeneratorExit):  # not a failure: a shutdown, or a caller that has read enough
        span.set_attribute(f"{_SYSTEM}.cancelled", True)
        raise
    except BaseException as error:
        _record_failure(span, error)
        if rpc:
            span.set_attribute("rpc.status_code", error.code if isinstance(error, CallError) else ExecutionFailed.code)
        raise
    finally:
        span.end()


def _record_failure(span: Span, error: BaseException) -> None:
    kind = type(error)
    span.set_attribute("error.type", f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."))
    span.record_exception(error)
    span.set_status(Status(StatusCode.ERROR, str(error)))
