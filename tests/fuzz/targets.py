"""The table of fuzz targets. A target is a function of bytes that raises when an invariant is violated.

This module defines the targets for parsers and small tables; the others are in machines.py, hub.py and groups.py. Where
tests/protocol already states a property, the target runs that test's body, or lets Hypothesis turn the bytes into
arguments (``fuzz_one_input``). Inputs come from atheris (drive.py) or the committed corpus (test_corpora.py).
"""

from __future__ import annotations

import struct
from base64 import b32decode, b32encode, b64encode
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast, get_args

from broker import _gossip_ext as ext
from broker.errors import FrameError, TicketError, TopicError
from broker.protocol import codec, registration
from broker.protocol.access.policy import Action, Permissions, Scope, check_operation_pattern
from broker.protocol.calls.balancing import MAX_SCANNED, LoadBalancer, Provider
from broker.protocol.codec import FrameReader, decode, encode, encode_again
from broker.protocol.registration import Operation, Registration
from broker.protocol.ticket import Ticket
from broker.protocol.topics import patterns, positions
from broker.protocol.topics.patterns import check_pattern, check_topic, is_reserved, matches
from broker.protocol.wire import CloseCode
from tests.ext.rig import AUTHOR, EPOCH, MAX_SEQ, signed, u
from tests.fuzz import machines
from tests.fuzz.exchange import exchange
from tests.fuzz.groups import groups
from tests.fuzz.hub import hub
from tests.fuzz.script import Script
from tests.protocol import test_codec, test_registration
from tests.protocol.access import test_policy
from tests.protocol.calls import test_answering, test_caller, test_calls_model
from tests.protocol.rig import cut, encode_payload
from tests.protocol.rig import read as read_frames
from tests.protocol.topics import test_patterns

__all__ = ["TARGETS", "Target"]

Target = Callable[[bytes], None]


def body(test: Any) -> Callable[..., None]:
    """Return the undecorated function of a Hypothesis test, so that it can be called with chosen arguments."""
    return cast("Callable[..., None]", test.hypothesis.inner_test)


# Messages


def messages(data: bytes) -> None:
    """Check that a frame's payload decodes or raises FrameError, and that each field is parsed correctly or refused."""
    body(test_codec.test_any_bytes_give_a_message_or_one_frame_error)(data)
    with suppress(FrameError):
        message = decode(data)
        assert decode(encode(*message)) == message
        encode_again("listing", {"output": [[message.detail]]})
        _check_fields(message.type, message.detail, message.meta)


def _check_fields(type: str, detail: Any, meta: dict[str, Any] | None) -> None:
    fields = detail if isinstance(detail, dict) else {}
    if (id := _parse_or_none(codec.request_id_of, detail, type)) is not None:
        assert 0 < len(id) <= codec.MAX_REQUEST_ID
    if (origin := _parse_or_none(positions.parse_origin, meta)) is not None:
        positions.check_seq(origin.seq, 1)
    for since in (detail, fields.get("since")):
        if isinstance(parsed := _parse_or_none(positions.parse_since, since), dict):
            assert {
                topic: {a: list(at) for a, at in publishers.items()} for topic, publishers in parsed.items()
            } == since
    for name in (type, fields.get("operationId"), *_as_list(fields.get("topics"))):
        _check_name(name)
    registered = _parse_or_none(registration.parse, detail, close_code=CloseCode.BAD_REGISTRATION)
    if registered is not None:
        assert registration.parse(registration.to_detail(registered)) == registered


def _parse_or_none(read: Callable[..., Any], *given: Any, close_code: int = CloseCode.BAD_MESSAGE) -> Any:
    try:
        return read(*given)
    except FrameError as error:
        fault = error
    assert fault.close_code == close_code
    return None


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


# Frames


def frames(data: bytes) -> None:
    """Check that a stream gives the same frames and error however it is split, buffering less than one frame.

    As in gossip_ext/fuzz, an input is a byte for the limit, a count of cuts, a byte for each cut, and the stream.
    """
    script = Script(data)
    limit, cuts = script.number(1, 64), script.many(15, script.byte)
    stream = script.rest()
    body(test_codec.test_chunks_do_not_matter_for_faults_either)(stream, cuts, limit)
    expected, fault = _split(stream, limit)
    assert read_frames(cut(stream, cuts), limit) == (expected, fault)
    reader = FrameReader(limit)
    with suppress(FrameError):
        for chunk in cut(stream, cuts):
            reader.feed(chunk)
            assert len(reader._buffer) < codec.HEADER_BYTES + limit


def _split(stream: bytes, limit: int) -> tuple[list[bytes], int | None]:
    """Split a whole stream into frames and a close code. This is the reference implementation for `frames`."""
    found: list[bytes] = []
    while stream:
        size = int.from_bytes(stream[:4], "big")
        if len(stream) >= 4 and size == 0:
            return found, CloseCode.EMPTY_FRAME
        if len(stream) >= 4 and size > limit:
            return found, CloseCode.FRAME_TOO_LARGE
        if len(stream) < 4 + size or len(stream) < 4:
            return found, CloseCode.FRAME_CUT_SHORT
        found.append(stream[4 : 4 + size])
        stream = stream[4 + size :]
    return found, None


# Arbitrary JSON, from the strategies of tests/protocol

DETAILS: Final[tuple[Callable[..., Any], ...]] = (
    test_calls_model.test_any_json_gives_effects_or_one_frame_error,
    test_registration.test_any_json_gives_a_registration_or_one_frame_error,
    test_caller.test_any_json_gives_effects_or_one_frame_error,
    test_answering.test_any_json_gives_effects_or_one_frame_error,
    test_registration.test_a_registration_round_trips,
)


def details(data: bytes) -> None:
    """Pass arbitrary JSON as a message's detail to the call table, the registration parser, a caller or a callee."""
    if data:
        test: Any = DETAILS[data[0] % len(DETAILS)]
        test.hypothesis.fuzz_one_input(data[1:])


# Load balancing

IDS: Final = ("get", "put", "watch", "a.b", "hub.ls", "x" * 255)


def offers(data: bytes) -> None:
    """Check that the load balancer reflects each peer's latest registration and picks the least busy provider."""
    script = Script(data)
    table: LoadBalancer[Provider] = LoadBalancer()
    peers = [Provider(f"id-{n}", None) for n in range(script.number(1, 40))]
    registered: dict[int, list[str]] = {}
    for _ in range(100):
        if not script:
            break
        at = script.number(0, len(peers) - 1)
        if script.flag():
            registered[at] = script.some(IDS)
            detail = registration.to_detail(Registration(tuple(map(Operation, registered[at]))))
            table.replace(peers[at], registration.parse(detail, from_hub=True).operations)
        else:
            peers[at].legs = dict.fromkeys(map(str, range(script.number(0, 3))))
        _check_balancer(table, peers, registered)
    for peer in peers:
        table.replace(peer, ())
    assert list(table.rows()) == []


def _check_balancer(table: LoadBalancer[Provider], peers: list[Provider], registered: dict[int, list[str]]) -> None:
    for id in IDS:
        offering = {peers[at].node_id: peers[at] for at, ids in registered.items() if id in ids}
        assert {peer.node_id for peer in table.providers_of(id)} == offering.keys()
        assert (id in table) == bool(offering)
        picked = table.pick(id)
        assert (picked is None) == (not offering)
        if picked is not None:
            assert picked.node_id in offering
            if len(offering) <= MAX_SCANNED:
                assert len(picked.legs) == min(len(peer.legs) for peer in offering.values())
    listed = {row.operation.id: {node for node, _ in row.spokes} for row in table.rows()}
    assert listed == {id: {peer.node_id for peer in table.providers_of(id)} for id in IDS if id in table}


# Topics, patterns and access control

TOKENS: Final = ("a", "b", "c", "*")


def _pattern(script: Script) -> str:
    return ".".join([script.one(TOKENS) for _ in range(script.number(0, 3))] + [script.one((*TOKENS, ">"))])


def _topic(script: Script) -> str:
    return ".".join(script.one("abc") for _ in range(script.number(1, 4)))


def subscriptions(data: bytes) -> None:
    """Compare the subscription trie with a simple model."""
    script = Script(data)
    topic = _topic(script)
    steps = [(script.flag(), script.number(1, 4), _pattern(script)) for _ in range(min(40, len(data) // 4))]
    body(test_patterns.test_the_trie_finds_what_matches)(steps, topic)


def access(data: bytes) -> None:
    """Check that a pattern is allowed only if every topic that it matches is, or check arbitrary text as a name."""
    script = Script(data)
    if script.flag():
        allowed = script.many(6, lambda: _two_token_pattern(script))
        pattern = _two_token_pattern(script)
        body(test_policy.test_containment_agrees_with_enumerating_all_topics)(allowed, pattern)
        body(test_policy.test_containment_at_full_depth_lets_nothing_through)(allowed, pattern)
    else:
        _check_name(script.rest().decode(errors="replace"))


def _two_token_pattern(script: Script) -> str:
    """Choose a pattern without the token ``c``, which test_policy.py reserves for topics that no scope lists."""
    return _pattern(script).replace("c", "b")


SCOPE: Final = Scope(**dict.fromkeys(get_args(Action), ("a.>", "*.b")))


def _check_name(name: Any) -> None:
    """Check how an arbitrary value is treated as a topic, a pattern and an operation id."""
    for check, bad in ((check_topic, "BAD_TOPIC"), (check_pattern, "BAD_PATTERN")):
        code = _refusal(check, name)
        assert code in (None, bad, "RESERVED_TOPIC")
        if code != bad:
            assert is_reserved(name) == (code is not None)
            assert len(name.encode()) <= patterns.MAX_TOPIC_BYTES
            assert matches(name, name)
            assert check is check_pattern or matches(">", name)
    if isinstance(name, str):
        with suppress(ValueError):
            check_operation_pattern(name)
        nobody, some = (
            Permissions((), ()),
            Permissions(("some",), [SCOPE]),
        )  # fresh objects, because they cache their decisions
        for action in get_args(Action):
            assert not nobody.may(action, name)
            assert not some.may(action, name) or name.startswith("a.") or name.split(".")[1] == "b"


def _refusal(check: Callable[[object], None], name: object) -> str | None:
    try:
        check(name)
    except TopicError as error:
        return error.code
    return None


# Tickets


def tickets(data: bytes) -> None:
    """Check that any text, also with a valid checksum, raises TicketError or is the only spelling of a ticket."""
    for text in (data.decode(errors="replace"), encode_payload(b"\x01" + data), _digits(data)):
        try:
            ticket = Ticket.decode(text)
        except TicketError:
            continue
        assert Ticket.decode(ticket.encode()) == ticket
        digits = "".join(text.split()).upper().removeprefix("HUB1")
        raw = b32decode(digits + "=" * (-len(digits) % 8))
        assert _digits(raw) == f"hub1{digits.lower()}", "a second spelling"


def _digits(data: bytes) -> str:
    return "hub1" + b32encode(data).decode().rstrip("=").lower()


# Signed batches, by the built extension

BATCH_TOPIC: Final = "t"
RAW, HEAD, LATE = 1, 2, 4


def batches(data: bytes) -> None:
    """Check that a signed gossip batch is refused with a known reason, or has events that agree with its header.

    gossip_ext/fuzz/batches.rs generates the inputs and describes their layout.
    """
    flags, number, *_ = (*data[:2], 0, 0)
    first = MAX_SEQ - number if flags & LATE else number
    keys = bytes.fromhex(ext.node_id(AUTHOR)) * 2
    numbers = bytes.fromhex(EPOCH) + u(8, first) + u(8, 0)
    body = bytes([1, bool(flags & HEAD)]) + keys + numbers + bytes(32) + u(1, 1) + BATCH_TOPIC.encode() + data[2:]
    try:
        author, epoch, at, messages = ext.open_batch(BATCH_TOPIC, data[2:] if flags & RAW else signed(body))
    except ValueError as error:
        fault = str(error)
    else:
        fault = ""
        assert not flags & (RAW | HEAD)
        assert (author, epoch, at) == (ext.node_id(AUTHOR), EPOCH, first)
        for seq, message in enumerate(messages, first):
            with suppress(FrameError):
                if isinstance(message, bytes):
                    type, _, meta = decode(message)
                    assert (type, positions.parse_origin(meta)) == (BATCH_TOPIC, positions.Origin(author, epoch, seq))
    assert not fault or fault.partition(":")[0] in {"malformed", "wrong_topic", "bad_signature"}


# Compressed uploads, by the built extension


def uploads(data: bytes) -> None:
    """Check that a message stays as it is, or becomes a smaller upload as docs/reference/protocol.md describes it.

    gossip_ext/fuzz/uploads.rs generates the inputs, and also gives them to the hub's decoder.
    """
    if (upload := ext.compress_upload(data)) == data:
        return
    mark, head_size, tail_size = struct.unpack_from(">BHH", upload)
    head, tail = struct.unpack_from(f"5x{head_size}s{tail_size}s", upload)
    body = upload[5 + head_size + tail_size :]
    assert mark == 3
    assert len(upload) < len(data)
    assert head + b64encode(ext.decompress(body, len(data))) + tail == data


TARGETS: Final[dict[str, Target]] = {
    target.__name__: target
    for target in (
        messages,
        frames,
        details,
        offers,
        machines.calls,
        machines.streams,
        machines.resumption,
        subscriptions,
        machines.ring,
        machines.sequence,
        access,
        tickets,
        hub,
        groups,
        batches,
        uploads,
        exchange,
    )
}
