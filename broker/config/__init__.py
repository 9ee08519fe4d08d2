"""A hub's configuration: one frozen model, filled from a TOML file, then ``BROKER_...`` variables, then flags. The
later wins.

A mistake is a :class:`ConfigError` that names the dotted key and where it was written: file and line, variable or flag.
Not here: a spoke's options (spoke/options.py), and what any of the values does.
"""

from __future__ import annotations

import difflib
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple, Self, TypeVar, get_args, get_origin

import orjson
from pydantic import BaseModel, ConfigDict, Field, ValidationError, ValidationInfo, field_validator, model_validator
from pydantic.fields import FieldInfo

from broker.config.toml_lines import key_lines
from broker.config.values import (
    KIB,
    MIB,
    AdvertisedAddress,
    Amount,
    CarrierChoice,
    Count,
    HttpAddress,
    Network,
    NodeId,
    NodeIds,
    OperationPatterns,
    Origin,
    PkarrUrl,
    RelayUrl,
    ScopeName,
    Seconds,
    StoreEngine,
    TableOrBoolean,
    TopicPattern,
    TopicPatterns,
    UdpAddress,
    relay_url,
    scope_name,
    split_address,
)
from broker.errors import ConfigError
from broker.protocol.access.policy import MAX_ENTRIES
from broker.protocol.registration import MAX_OPERATIONS
from broker.protocol.ticket import MAX_RELAYS, REALM_BYTES
from broker.protocol.topics.retention import RetentionPolicy
from broker.protocol.values import as_utf8
from broker.redis import SCHEMES
from broker.runtime.files import read_whole

__all__ = [
    "ENVIRONMENT_PREFIX",
    "AccessConfig",
    "AdmissionConfig",
    "CallsConfig",
    "GossipConfig",
    "HubConfig",
    "KeepConfig",
    "KeyDescription",
    "LimitsConfig",
    "MetricsConfig",
    "NamesConfig",
    "ScopeConfig",
    "StoreConfig",
    "Table",
    "TopicsConfig",
    "WebConfig",
    "describe_keys",
    "key_lines",
    "load",
    "load_config",
    "relay_url",
    "scope_name",
    "split_address",
]

ENVIRONMENT_PREFIX: Final = "BROKER_"
MAX_ADVERTISED: Final = 8
"""Half of the addresses that readers take of a hub."""


class Table(BaseModel):
    """Of keys: each has a type and a default, and none other is taken."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True, hide_input_in_errors=True)


class AdmissionConfig(Table):
    """Who may connect: ``deny`` beats ``allow`` beats the hub's ``open``."""

    allow: NodeIds = ()
    deny: NodeIds = ()
    admins: NodeIds = ()
    """May change admission while the hub runs. They are admitted too."""

    @field_validator("allow", "deny", "admins")
    @classmethod
    def _check_lists(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        if len(value) > MAX_ENTRIES:
            raise ValueError(f"{len(value)} NodeIds, at most {MAX_ENTRIES} go")
        if info.field_name == "admins" and (both := set(value).intersection(info.data.get("deny", ()))):
            raise ValueError(f"{min(both)} is in deny too, so it cannot connect; take it out of one of the two")
        return value


class ScopeConfig(Table):
    """What those who have a scope may do, by pattern: ``*`` is one token, a last ``>`` one or more."""

    call: OperationPatterns = ()
    offer: OperationPatterns = ()
    publish: TopicPatterns = ()
    subscribe: TopicPatterns = ()


class AccessConfig(Table):
    """What the admitted may do. Without any scope they may do everything."""

    scopes: dict[ScopeName, ScopeConfig] = {}
    nodes: dict[NodeId, tuple[ScopeName, ...]] = {}
    """The scopes of a NodeId. It has those of its invite besides."""
    default: tuple[ScopeName, ...] = ()
    """The scopes of an admitted NodeId that has none of its own."""

    @field_validator("nodes", "default")
    @classmethod
    def _check_scopes_are_defined(cls, value: Any, info: ValidationInfo) -> Any:
        named = {name for names in value.values() for name in names} if isinstance(value, dict) else set(value)
        # Without scopes in ``data`` they are wrong themselves, and that is said already.
        if unknown := sorted(named.difference(info.data.get("scopes", named))):
            raise ValueError(f"there is no [access.scopes.{unknown[0]}]")
        return value


class KeepConfig(Table):
    """Beyond what a kept topic's oldest events go; 0 is no bound."""

    age: Annotated[float, Field(ge=0, le=1e10, allow_inf_nan=False)] = RetentionPolicy().age
    bytes: Amount = RetentionPolicy().bytes
    events: Amount = RetentionPolicy().events


class StoreConfig(Table):
    """Where kept topics lie."""

    engine: Annotated[StoreEngine | None, Field(repr=False)] = None
    """``sqlite``, ``memory`` or a Redis URL. Without it ``sqlite`` if there is ``data``, else ``memory``."""
    bytes: Annotated[Amount, Field(ge=MIB)] = 10_240 * MIB
    """All topics together; the largest give up their oldest events first."""
    free_bytes: Amount = 512 * MIB
    """They do so too while the disk has less than this free."""
    waiting_bytes: Annotated[Amount, Field(ge=MIB)] = 256 * MIB
    """Events that wait for the store; who publishes beyond it is disconnected, and sends again."""
    unsafe: bool = False
    """Takes a Redis that answers before its disk has the events."""


class TopicsConfig(Table):
    """What the hub keeps of each topic for those who come late or fall behind."""

    ring_events: Annotated[int, Field(ge=16, le=10_000_000)] = 65_536
    ring_bytes: Annotated[int, Field(ge=64 * KIB, le=16_384 * MIB)] = 64 * MIB
    log_bytes_total: Annotated[int, Field(ge=MIB, le=1_048_576 * MIB)] = 1_024 * MIB
    """All topics' rings together; the quietest give up their oldest events first."""
    most_topics: Count = 100_000
    keep: dict[TopicPattern, Annotated[KeepConfig | None, TableOrBoolean]] = {}
    """By pattern ``{age = 604800, bytes = 1073741824, events = 0}``, or ``false`` for the ring alone; of several that
    match the longest counts."""
    patience: Annotated[float, Field(ge=0, le=3_600, allow_inf_nan=False)] = 2.0
    """Seconds, capped at 60, for which a slow subscriber with policy "block" may delay publishers, unless its program
    gives a value of its own."""
    carrier: CarrierChoice = "auto"
    """How events travel: ``stream`` from the hub, ``gossip`` among the subscribers, or what costs the hub less."""
    carriers: dict[TopicPattern, CarrierChoice] = {}
    """The same by pattern; of several that match the longest counts."""
    uplink_bytes: Annotated[float, Field(ge=KIB, le=1e12, allow_inf_nan=False)] = 1_250_000_000
    """Bytes a second that the streams of all topics may cost before ``auto`` moves the costliest to gossip."""
    cpu_deliveries: Annotated[float, Field(ge=1, le=1e9, allow_inf_nan=False)] = 1_500_000.0
    """The same in deliveries a second."""


class GossipConfig(Table):
    """Topics that travel peer to peer."""

    enabled: bool = True
    """Without it every topic goes by stream, and nobody may gossip with this hub."""
    message_bytes: Annotated[int, Field(ge=512, le=65_536)] = REALM_BYTES
    """The largest gossip message, the same at every hub of the realm. A larger event travels in chunks. A large one
    holds a flood's events at a price of one; a lone event is a message of its own size."""


class LimitsConfig(Table):
    """Bounds that keep one peer from harming the others."""

    max_frame_bytes: Annotated[int, Field(ge=4 * KIB, le=64 * MIB)] = MIB
    """The largest event, call input or output. Spokes adopt it unless their program sets a limit."""
    calls_queue_bytes: Annotated[int, Field(ge=64 * KIB, le=1_024 * MIB)] = 8 * MIB
    """A connection's outgoing calls and control messages."""
    topics_queue_bytes: Annotated[int, Field(ge=64 * KIB, le=1_024 * MIB)] = MIB
    """A connection's outgoing events; beyond it the subscriber is fed from the topic's ring or the store."""
    inbox_bytes: Annotated[int, Field(ge=64 * KIB, le=1_024 * MIB)] = 4 * MIB
    """What a connection may have sent ahead of the hub's reading."""
    connections: Count = 20_000
    connections_per_node: Count = 64
    """Of one NodeId, like all that end so: the sum over its connections."""
    calls_in_flight_per_node: Count = 4_096
    """A roll-call counts once for each spoke that it asks, here and in ``calls_in_flight``."""
    subscriptions_per_node: Count = 10_000
    publish_rate_per_node: Annotated[float, Field(ge=1, le=1e9, allow_inf_nan=False)] = 200_000.0
    """Events a second. Above it acknowledgements wait, which slows the author down; nothing is dropped."""
    queued_bytes_per_node: Annotated[int, Field(ge=64 * KIB, le=65_536 * MIB)] = 64 * MIB
    """What the hub holds for a NodeId that does not read; above it the fullest connection is ended."""
    calls_in_flight: Count = 100_000
    calls_in_flight_per_peer: Count = 1_024
    operations_per_peer: Annotated[int, Field(ge=1, le=MAX_OPERATIONS)] = MAX_OPERATIONS
    """Operations that one connection offers; what it registers beyond them is left out, and it is told."""
    open_timeout: Seconds = 10.0
    """An accepted connection brings its stream and first frame in this time."""
    frame_timeout: Seconds = 30.0
    """Seconds that a frame, once begun, may make no progress. After that time it must also average 1 kB/s."""
    idle_timeout: Seconds = 6.0
    """A connection that is silent for so long is dead. A third of it ends a path where relays offer another."""


class CallsConfig(Table):
    """Calls whose caller does not say."""

    default_timeout: Seconds = 30.0
    max_timeout: Seconds = 3_600.0

    @model_validator(mode="after")
    def _check_timeouts(self) -> Self:
        # Who gives one alone does not contradict the other's default.
        if self.default_timeout > self.max_timeout and {"default_timeout", "max_timeout"} <= self.model_fields_set:
            raise ValueError(f"default_timeout is {self.default_timeout:g} s, and max_timeout {self.max_timeout:g} s")
        return self


class NamesConfig(Table):
    """Subscriptions with a name. After a failure ``delay`` passes, five times as much after each further one and an
    hour at most. A member is lost after ``silence``, or ``grace`` after the end of its connection."""

    most: Annotated[int, Field(ge=0, le=10_000)] = 1_000
    tries: Annotated[int, Field(ge=1, le=1_000_000)] = 5
    delay: Annotated[float, Field(ge=0, le=3_600)] = 1.0
    silence: Annotated[float, Field(ge=1, le=86_400)] = 30.0
    grace: Annotated[float, Field(ge=0, le=86_400)] = 10.0


class MetricsConfig(Table):
    """How many label values spokes can make; what comes later is counted under ``other``."""

    topic_labels: Annotated[int, Field(ge=0, le=100_000)] = 200
    operation_labels: Annotated[int, Field(ge=0, le=100_000)] = 200


class WebConfig(Table):
    """``/ws`` of the HTTP port. Without TLS or a proxy it serves this machine only."""

    enabled: bool = True
    origins: tuple[Origin, ...] = ()
    """This hub's names, and the pages that may connect, as ``https://hub.example.org``. The address that
    the port is bound to needs no entry."""
    proxies: tuple[Network, ...] = ()
    """Addresses or networks that may come without TLS, and whose ``X-Forwarded-For`` is believed."""
    cert: Path | None = None
    """PEM chain: the whole port speaks TLS. It is read again when it changes."""
    key: Path | None = None
    connections_per_address: Count = 1_000
    """Of IPv6, a /64 is one address."""

    @model_validator(mode="after")
    def _check_cert_and_key(self) -> Self:
        if (self.cert is None) != (self.key is None):
            raise ValueError("cert and key go together")
        return self


class HubConfig(Table):
    """Everything that a hub can be told. Times are seconds, sizes bytes."""

    key: Path | None = None
    """Identity file. Without it ``data``'s is used; without either, a new identity each start."""
    data: Path | None = None
    """Directory for what lasts: the identity, the port, admissions, kept topics and names."""
    bind: UdpAddress = "127.0.0.1:0"
    advertise: Annotated[tuple[AdvertisedAddress, ...], Field(max_length=MAX_ADVERTISED)] = ()
    """Where others dial this hub, if not at an address of its machine: behind a port mapping of Docker's, a router's or
    a cloud's. ``HOST:PORT``; a name is looked up when the hub starts. It comes first in the ticket."""
    http: HttpAddress = "127.0.0.1:9464"
    """``""`` or ``"off"``: no HTTP."""
    relays: Annotated[tuple[RelayUrl, ...], Field(max_length=MAX_RELAYS)] = ()
    """Relays to be reachable through. They stand in the ticket."""
    relay_ca: Path | None = None
    """PEM file of the authorities that sign the relays' certificates; without it those that browsers believe."""
    relay_quic_port: Annotated[int, Field(ge=0, le=65_535)] = 0
    """UDP port at which the relays tell the hub its public address. 0: the port of their URL, as `broker relay` has it;
    7842 is that of iroh's own."""
    lookup: PkarrUrl | None = None
    """URL of a pkarr service where the hub says where it is, and asks where NodeIds are that it dials."""
    ticket_file: Path | None = None
    """Gets the ticket once the hub accepts connections."""
    dial: tuple[str, ...] = ()
    """Tickets (or ``@FILE``) of spokes that the hub dials."""
    join: str | None = None
    """Ticket (or ``@FILE``) of a hub of the realm to join."""
    open: bool = False
    """Admits every NodeId that is not denied."""
    name: Annotated[str, Field(min_length=1, max_length=128)] | None = None
    """How the hub is shown: where it says that it is ready, on its status page and in the console."""
    realm: Annotated[str, Field(pattern=r"^[A-Za-z0-9_.-]{1,128}$")] | None = None
    """Without effect: ``join`` makes a realm of hubs. It is taken so that configs that have it still load."""
    drain_timeout: Annotated[float, Field(ge=0, le=3_600, allow_inf_nan=False)] = 10.0
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["text", "json"] = "text"
    admission: AdmissionConfig = AdmissionConfig()
    access: AccessConfig = AccessConfig()
    topics: TopicsConfig = TopicsConfig()
    store: StoreConfig = StoreConfig()
    names: NamesConfig = NamesConfig()
    gossip: GossipConfig = GossipConfig()
    limits: LimitsConfig = LimitsConfig()
    calls: CallsConfig = CallsConfig()
    metrics: MetricsConfig = MetricsConfig()
    web: WebConfig = WebConfig()

    @field_validator("store")
    @classmethod
    def _check_store_has_directory(cls, value: StoreConfig, info: ValidationInfo) -> StoreConfig:
        if value.engine == "sqlite" and info.data.get("data", "") is None:
            raise ValueError("the engine sqlite needs a data directory: set data, or leave the engine out")
        return value

    @field_validator("gossip")
    @classmethod
    def _check_gossip_is_enabled(cls, value: GossipConfig, info: ValidationInfo) -> GossipConfig:
        topics = info.data.get("topics")
        if topics is not None and not value.enabled and "gossip" in (topics.carrier, *topics.carriers.values()):
            raise ValueError("enabled is false, and [topics] wants gossip as the carrier; one of the two has to go")
        return value


def load_config(
    path: Path | None = None,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> HubConfig:
    """A hub's config, see :func:`load`."""
    return load(HubConfig, ENVIRONMENT_PREFIX, path, env, overrides)


T = TypeVar("T", bound=Table)


def load(
    model: type[T],
    prefix: str,
    path: Path | None = None,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> T:
    """The config of a file, the environment (``os.environ`` unless given; variables begin with ``prefix``) and flags.
    Keys of ``overrides`` are dotted; those that are None are left out. Raises :class:`ConfigError`."""
    text, merged = _read_file(path)
    source: dict[str, str] = {}
    for key, variable, value in _from_environment(model, prefix, os.environ if env is None else env):
        _set_key(merged, key, value)
        source[key] = variable
    for key, value in (overrides or {}).items():
        if value is not None:
            _set_key(merged, key, _to_json_value(value))
            flag = key.removesuffix("s") if isinstance(value, list | tuple) else key  # it is given for each one
            source[key] = "--" + flag.replace("_", "-")
    try:
        # As JSON and strict: a string is not a number in TOML either, but paths and tuples come out right.
        return model.model_validate_json(orjson.dumps(merged, default=str), strict=True)
    except ValidationError as error:
        raise _config_error(model, error, text, path, source) from None


def _read_file(path: Path | None) -> tuple[str, dict[str, Any]]:
    if path is None:
        return "", {}
    try:
        with path.open("rb") as file:
            text = as_utf8(read_whole(file)).decode().replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        raise ConfigError(f"not UTF-8 text (byte {error.start})", file=str(path)) from None
    except OSError as error:
        advice = "`broker check --keys` lists what may stand in one"
        raise ConfigError(f"the config file cannot be read: {error.strerror}\n{advice}", file=str(path)) from None
    try:
        return text, tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        message, line = _syntax_error(str(error), text)
        raise ConfigError(f"not valid TOML: {message}", line=line, file=str(path)) from None


def _syntax_error(message: str, text: str) -> tuple[str, int]:
    """tomllib tells the place only in words."""
    place = re.search(r" \(at (?:line (\d+), column \d+|end of document)\)$", message)
    if place is None:
        return message, 1
    return message[: place.start()], int(place[1] or len(text.splitlines()) or 1)


def _to_json_value(value: Any) -> Any:
    if isinstance(value, Path):
        return str(value)
    return [_to_json_value(item) for item in value] if isinstance(value, list | tuple) else value


def _set_key(table: dict[str, Any], key: str, value: Any) -> None:
    *parents, last = key.split(".")
    for parent in parents:
        inner = table.setdefault(parent, {})
        if not isinstance(inner, dict):
            return  # the file has a plain value where a table belongs: validation will say so
        table = inner
    table[last] = value


def _leaf_fields(model: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    for name, field in model.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from _leaf_fields(field.annotation, f"{prefix}{name}.")
        else:
            yield prefix + name, field


class KeyDescription(NamedTuple):
    """A key as `broker check --keys` lists it. ``default`` is as TOML has it, None for a key that is not set."""

    key: str
    variable: str
    default: Any
    description: str


def describe_keys(model: type[Table] = HubConfig, prefix: str = ENVIRONMENT_PREFIX) -> list[KeyDescription]:
    """Every key there is."""
    return [
        KeyDescription(
            key,
            _variable_name(prefix, key),
            orjson.loads(orjson.dumps(field.default, default=str)),
            field.description or "",
        )
        for key, field in _leaf_fields(model)
    ]


def _variable_name(prefix: str, key: str) -> str:
    return prefix + key.upper().replace(".", "_")


def _from_environment(model: type[Table], prefix: str, env: Mapping[str, str]) -> Iterator[tuple[str, str, Any]]:
    """(key, variable, value) of the keys that have a variable. Other ``BROKER_`` names are not ours to judge:
    Kubernetes makes some for a service called broker."""
    for key, field in _leaf_fields(model):
        variable = _variable_name(prefix, key)
        if (text := env.get(variable)) is not None:
            try:
                yield key, variable, _parse_variable(text, field.annotation)
            except ValueError as error:
                raise ConfigError(f"{error} (from {variable})", key=key) from None


def _parse_variable(text: str, annotation: Any) -> Any:
    kinds = _plain_types(annotation)
    if tuple in kinds:
        return [part.strip() for part in text.split(",") if part.strip()]
    if dict in kinds:
        return orjson.loads(text)  # its errors are ValueErrors
    if bool in kinds:
        return _parse_boolean(text)
    for kind, noun in ((int, "a whole number"), (float, "a number")):
        if kind in kinds:
            return _parse_number(kind, text, noun)
    return text


def _plain_types(annotation: Any) -> set[Any]:
    """The plain types in an annotation such as ``Annotated[int, ...] | None``."""
    origin = get_origin(annotation)
    if origin in (tuple, dict):
        return {origin}
    if origin is None:
        return {annotation}
    return set().union(
        *(_plain_types(part) for part in get_args(annotation) if isinstance(part, type) or get_origin(part))
    )


def _parse_boolean(text: str) -> bool:
    word = text.strip().lower()
    if word in ("1", "true", "yes", "on"):
        return True
    if word in ("0", "false", "no", "off", ""):
        return False
    raise ValueError(f"{text!r} is neither true nor false")


def _parse_number(kind: Callable[[str], Any], text: str, noun: str) -> Any:
    try:
        return kind(text)
    except ValueError:
        raise ValueError(f"{text!r} is not {noun}") from None


def _config_error(
    model: type[Table], error: ValidationError, text: str, path: Path | None, source: Mapping[str, str]
) -> ConfigError:
    first, *others = error.errors(include_url=False)
    place = [part for part in first["loc"] if part != "[key]"]  # pydantic's word for a key that is wrong itself
    names = [part for part in place if isinstance(part, str)]
    key = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in place).lstrip(".")
    message = _explain(first["type"], first["msg"], first.get("input"), names, model)
    if others:
        message += f" (and {len(others)} more)"
    if (name := source.get(".".join(names))) is not None:
        return ConfigError(f"{message} (from {name})", key=key)
    lines = key_lines(text)
    line = next((lines[known] for n in range(len(names), 0, -1) if (known := tuple(names[:n])) in lines), None)
    return ConfigError(message, key=key, line=line, file=str(path) if path else None)


def _explain(kind: str, message: str, value: Any, names: list[str], model: type[Table]) -> str:
    if kind == "extra_forbidden":
        return "unknown key" + _suggestion(names, model)
    if kind == "value_error":
        return message.removeprefix("Value error, ")
    text = message[:1].lower() + message[1:]
    given = orjson.dumps(value, default=str).decode()
    return text if any(scheme in given for scheme in SCHEMES) else f"{text}, not {given:.80}"  # it may have a password


def _suggestion(names: list[str], model: type[Table]) -> str:
    known = [key for key, _ in _leaf_fields(model)]
    if names[:2] == ["access", "scopes"]:
        known = [".".join([*names[:3], key]) for key in ScopeConfig.model_fields]
    if names[:2] == ["topics", "keep"]:
        known = [".".join([*names[:3], key]) for key in KeepConfig.model_fields]
    tables = {key.partition(".")[0] for key in known if "." in key}
    dotted = ".".join(names)
    near = difflib.get_close_matches(dotted, [*known, *tables], n=1)
    if not near:  # the right key in the wrong table
        near = [key for key in known if key.rpartition(".")[2] == names[-1]]
    return f"; did you mean {near[0]}?" if near else "; `broker check --keys` lists the keys"
