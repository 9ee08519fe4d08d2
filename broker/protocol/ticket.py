"""Tickets: connection strings that contain a hub's NodeId, its addresses and host names, and optionally an invite's
secret.

Rules:

1. A ticket is ``hub1`` followed by the unpadded lower-case base32 of a version byte, a JSON object, and an 8-byte
BLAKE2b checksum of both. Decoding ignores case and whitespace, and names any other damage in its error.
2. The base32 must be canonical, so that no changed character goes unnoticed.
3. A ticket that contains a secret must itself be kept secret. ``repr`` omits the secret.
4. ``addrs`` holds only IP addresses. Host names are in ``hosts``.
5. ``NODE_ID@HOST:PORT`` is read as a ticket with that one address. It is never written.
6. A *cluster ticket* also has the cluster's public key and the URLs of its list of hubs (member_list.py).

Ticket files (``@FILE``) are read in broker/discovery/ticket_file.py.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final

import orjson

from broker.errors import TicketError
from broker.protocol.address import dial_address
from broker.protocol.relay_ticket import from_base32, is_relay_ticket, to_base32
from broker.protocol.url import HubUrl, is_url

__all__ = [
    "ANYBODY",
    "MAX_ADDRS",
    "MAX_RELAYS",
    "MAX_TICKET",
    "MESSAGE_BYTES",
    "REALM_BYTES",
    "ClusterAddress",
    "Ticket",
]

PREFIX: Final = "hub1"
VERSION: Final = 1
_CHECKSUM_DOMAIN: Final = b"hub-ticket"
MAX_TICKET: Final = 8_192
"""Maximum number of characters in an encoded ticket, so that it stays short enough to paste."""
MAX_ADDRS: Final = 32
"""Maximum number of socket addresses in a ticket."""
MAX_RELAYS: Final = 8
"""Maximum number of relay URLs in a ticket."""
MAX_HOSTS: Final = 8
"""Maximum number of host names that a ticket has for one hub."""
MAX_OTHERS: Final = 8
"""Maximum number of other hubs of the cluster that a ticket lists."""
MAX_URLS: Final = 8
"""Maximum number of URLs that a cluster ticket has for the list of hubs."""
MAX_TEXT: Final = 256
"""Maximum number of characters in one address, relay URL or invite secret of a ticket."""
MESSAGE_BYTES: Final = 4_096
"""Size limit of a gossip message, in bytes, if the ticket states none. This is iroh-gossip's default."""
REALM_BYTES: Final = 32_768
"""Size limit of a gossip message, in bytes, in a cluster that does not configure one. Its tickets state this size."""
MIN_MESSAGE_BYTES, MAX_MESSAGE_BYTES = 512, 65_536
"""The range of gossip message size limits that a ticket may state."""
ANYBODY: Final = "0" * 64
"""Placeholder NodeId of a ticket made from a URL. It matches whichever hub answers at that URL."""

_ALPHABET: Final = frozenset("abcdefghijklmnopqrstuvwxyz234567")
_NODE_ID: Final = re.compile(r"[0-9a-f]{64}")
_ENCODED: Final = re.compile(r"hub1[a-z2-7]{60}", re.IGNORECASE)
"""The start of an encoded ticket. It is longer than a label of a host name can be."""
_HOST: Final = re.compile(r"(?=.{1,253}:)([A-Za-z0-9_-]{1,63}(?:\.[A-Za-z0-9_-]{1,63})*\.?):0*([1-9][0-9]{0,4})")
_FOR_RELAY_OPTION: Final = (
    f"which belongs after `--relay`. This needs a hub's ticket or an invite, which start with {PREFIX!r}."
)
_ADVICE: Final = "Copy the whole ticket again from where the hub printed it, or give @FILE of its --ticket-file."


@dataclass(frozen=True, slots=True)
class ClusterAddress:
    """The part of a cluster ticket that outlasts the cluster's hubs.

    Attributes:
        key: The public key with which the cluster signs its list of hubs, as 64 lower-case hex digits.
        urls: The HTTP or HTTPS URLs at which any hub serves that list, without a final slash.

    Raises:
        TicketError: A field is invalid or exceeds its limit.
    """

    key: str
    urls: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not _is_text(self.key) or not _NODE_ID.fullmatch(self.key):
            raise TicketError("not a ticket: its cluster's key must be 64 lower-case hex digits")
        if len(self.urls) > MAX_URLS or not all(map(_is_http_url, self.urls)):
            raise TicketError(
                f"not a ticket: its cluster must have at most {MAX_URLS} URLs such as https://hubs.example.org"
            )


@dataclass(frozen=True, slots=True)
class Ticket:
    """The information that a spoke needs to connect to a hub.

    Attributes:
        node_id: The hub's NodeId, as 64 lower-case hex digits.
        addrs: The hub's ``ip:port`` addresses, in the order in which to try them.
        relays: The URLs of the hub's relays, in the order in which to try them.
        secret: The secret of an invite, or None.
        others: Other hubs of the same cluster, for failover. They must not have a secret or ``others`` themselves.
        message_bytes: The cluster's size limit for gossip messages. None means `MESSAGE_BYTES`, which is also what
            programs assume that do not know this field.
        hosts: The hub's host names, as ``name:port``. Each dial resolves them, and tries the result as well as
            ``addrs``.
        cluster: The cluster's key and URLs if this is a cluster ticket, with which a spoke connects to any of the
            cluster's present hubs. Otherwise None.
        is_pinned: Whether a rebalance leaves the spoke where it is, as for ``NODE_ID@HOST:PORT``. It is not encoded.

    Raises:
        TicketError: A field is invalid or exceeds its limit.
    """

    node_id: str
    addrs: tuple[str, ...] = ()
    relays: tuple[str, ...] = ()
    secret: str | None = field(default=None, repr=False)
    others: tuple[Ticket, ...] = ()
    message_bytes: int | None = None
    hosts: tuple[str, ...] = ()
    cluster: ClusterAddress | None = None
    is_pinned: bool = field(default=False, repr=False, compare=False, kw_only=True)

    def __post_init__(self) -> None:
        """Raise TicketError if a field is invalid, so that no invalid ticket can exist."""
        if problem := _find_problem(self.node_id, self.addrs, self.relays, self.secret, self.hosts):
            raise TicketError(f"not a ticket: {problem}")
        if len(self.others) > MAX_OTHERS or any(one.secret is not None or one.others for one in self.others):
            raise TicketError(
                f"not a ticket: it may list at most {MAX_OTHERS} other hubs, which must have no secret or other hubs "
                f"of their own; got {len(self.others)}"
            )
        size = self.message_bytes
        if size is not None and not (type(size) is int and MIN_MESSAGE_BYTES <= size <= MAX_MESSAGE_BYTES):
            raise TicketError(
                f"not a ticket: the gossip message size must be {MIN_MESSAGE_BYTES} to {MAX_MESSAGE_BYTES} bytes; "
                f"got {size!r:.40}"
            )

    @staticmethod
    def read(text: str) -> Ticket:
        """Parse a hub's address in either form that a spoke accepts: a ticket or a URL.

        Args:
            text: An encoded ticket, ``NODE_ID@HOST:PORT``, a WebSocket URL such as ``wss://hub.example.org/ws``, or an
                invite link.
        Returns:
            The ticket. For a URL, its NodeId is `ANYBODY` and its only address is the WebSocket URL.
        Raises:
            TicketError: The text is neither a valid ticket nor a valid URL.
        """
        if is_short_form(text) or not is_url(text):
            return Ticket.decode(text)
        if re.match(r"\s*https://[0-9a-f]{64}@", text, re.IGNORECASE):
            raise TicketError(f"this is a relay's URL, {_FOR_RELAY_OPTION}")
        try:
            url = HubUrl.parse(text)
        except ValueError as error:
            raise TicketError(f"not a hub's URL, such as wss://hub.example.org/ws: {error}") from None
        return Ticket(ANYBODY, (url.websocket_url,), secret=url.invite)

    @property
    def url(self) -> str | None:
        """The hub's WebSocket URL if this ticket was read from a URL, and otherwise None."""
        return self.addrs[0] if self.addrs and is_url(self.addrs[0]) else None

    def place(self) -> dict[str, Any]:
        """Return the hub's NodeId and addresses as a JSON object with ``id`` and, unless empty, ``addrs``,
        ``relays`` and ``hosts``."""
        body = {"id": self.node_id, "addrs": self.addrs, "relays": self.relays, "hosts": self.hosts}
        return {key: value for key, value in body.items() if value}

    @staticmethod
    def at(place: Any) -> Ticket:
        """Build a ticket from a hub's NodeId and addresses.

        Args:
            place: A JSON object as returned by :meth:`place`.
        Returns:
            A ticket without a secret or other hubs.
        Raises:
            TicketError: The object is malformed.
        """
        if not isinstance(place, dict):
            raise TicketError("not a ticket: a hub's address must be a JSON object")
        addrs = place.get("addrs", [])
        relays = place.get("relays", [])
        hosts = place.get("hosts", [])
        if problem := _find_problem(place.get("id"), addrs, relays, None, hosts):
            raise TicketError(f"not a ticket: {problem}")
        return Ticket(place["id"], tuple(addrs), tuple(relays), hosts=tuple(hosts))

    def encode(self) -> str:
        """Encode the ticket as text.

        Returns:
            A string that starts with ``hub1``. It includes the secret, if there is one.
        Raises:
            TicketError: The result would be longer than `MAX_TICKET` characters.
        """
        body = self.place()
        if self.secret is not None:
            body["secret"] = self.secret
        if self.others:
            body["others"] = [one.place() for one in self.others]
        if self.message_bytes is not None:
            body["max"] = self.message_bytes
        if self.cluster is not None:
            body["cluster"] = {"key": self.cluster.key, "urls": self.cluster.urls}
        text = PREFIX + to_base32(bytes([VERSION]) + orjson.dumps(body), _CHECKSUM_DOMAIN)
        if len(text) > MAX_TICKET:
            raise TicketError(
                f"the ticket would have {len(text)} characters, but the limit is {MAX_TICKET}; leave out some addresses"
            )
        return text

    @staticmethod
    def decode(text: str) -> Ticket:
        """Parse an encoded ticket, or its short form. Use :meth:`read` to accept URLs as well.

        Args:
            text: A string that starts with ``hub1``, in which case and whitespace are ignored, or
                ``NODE_ID@HOST:PORT``.
        Returns:
            The ticket.
        Raises:
            TicketError: The text is not a valid ticket. The message names the problem and what to do about it.
        """
        if is_short_form(text):
            return _read_short_form(text)
        payload = _decode_payload(_normalize(text))
        if payload[0] != VERSION:
            raise TicketError(
                f"this ticket has version {payload[0]}, but this program reads version {VERSION}. Upgrade the program."
            )
        try:
            body = orjson.loads(payload[1:])
        except orjson.JSONDecodeError as error:
            raise TicketError(f"the ticket's content is not JSON, though its checksum is right: {error}") from error
        if not isinstance(body, dict):
            raise TicketError("the ticket's content is not an object, though its checksum is right")
        addrs = body.get("addrs", [])
        relays = body.get("relays", [])
        hosts = body.get("hosts", [])
        if problem := _find_problem(body.get("id"), addrs, relays, body.get("secret"), hosts):
            raise TicketError(f"the ticket's checksum is right, but {problem}. The hub that made it is at fault.")
        others = body.get("others", [])
        if not isinstance(others, list):
            raise TicketError(
                "the ticket's checksum is right, but `others` must be a list. The hub that made it is at fault."
            )
        known = tuple(map(Ticket.at, others))
        cluster = _read_cluster(body.get("cluster"))
        return Ticket(
            body["id"], tuple(addrs), tuple(relays), body.get("secret"), known, body.get("max"), tuple(hosts), cluster
        )


def _read_cluster(value: Any) -> ClusterAddress | None:
    if value is None:
        return None
    if not isinstance(value, dict) or not isinstance(urls := value.get("urls", []), list):
        raise TicketError(
            "the ticket's checksum is right, but `cluster` must be an object with a key and a list of URLs. The hub "
            "that made it is at fault."
        )
    return ClusterAddress(value.get("key", ""), tuple(urls))


def _is_http_url(value: Any) -> bool:
    try:
        return _is_text(value) and value.startswith(("http://", "https://")) and not HubUrl.parse(value).invite
    except ValueError:
        return False


def make_ticket(node_id: str, addresses: Iterable[str] = (), relays: Iterable[str] = ()) -> Ticket:
    """Build a ticket from a NodeId, ``HOST:PORT`` addresses and relay URLs that a user gave.

    The ticket states the default size of gossip messages. A hub with another size serves such a spoke by stream.

    Raises:
        TicketError: The NodeId or an address is malformed, or there are too many.
    """
    if not _NODE_ID.fullmatch(node_id.lower()):
        raise TicketError(
            f"{node_id[:80]!r} is not a NodeId, which is 64 hex digits (this has {len(node_id)} characters); "
            "`broker key show FILE` and `broker ticket show TICKET` print one"
        )
    try:
        addrs, hosts = separate_hosts(map(dial_address, addresses))
    except ValueError as error:
        raise TicketError(f"{error!s:.400}") from None
    return Ticket(node_id.lower(), addrs, tuple(dict.fromkeys(relays)), message_bytes=REALM_BYTES, hosts=hosts)


def separate_hosts(addresses: Iterable[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Divide addresses into those with an IP address and those with a host name, without duplicates."""
    unique = dict.fromkeys(addresses)
    return tuple(one for one in unique if not is_host(one)), tuple(filter(is_host, unique))


def is_short_form(text: object) -> bool:
    """Return whether a text is meant as ``NODE_ID@HOST:PORT``, as opposed to an encoded ticket, a URL or ``@FILE``."""
    if not isinstance(text, str):
        return False
    before, at, _ = "".join(text.split()).lower().partition("@")
    # Errors about the short form quote it, so nothing counts that may contain an encoded ticket, with its secret.
    return bool(before and at) and not is_url(before) and not _ENCODED.search(text)


def _read_short_form(text: str) -> Ticket:
    """Parse ``NODE_ID@HOST:PORT``. Whitespace inside the address is an error, because no checksum would notice if
    something else were joined to it."""
    before, _, after = text.lower().partition("@")
    node_id = "".join(before.split())
    address = after.strip()
    try:
        if any(mark in address for mark in ("@", ",", "://")):
            raise TicketError("it must have one NodeId and one address; `broker ticket new` takes more, and relays")
        return replace(make_ticket(node_id, [address]), is_pinned=True)
    except TicketError as error:
        raise TicketError(f"not a ticket of the form NODE_ID@HOST:PORT: {error}") from None


def is_host(value: object) -> bool:
    """Return whether a value is ``name:port`` with a host name, and not with an IP address."""
    if not isinstance(value, str) or not (match := _HOST.fullmatch(value)) or int(match[2]) > 65_535:
        return False
    try:
        ipaddress.ip_address(match[1])
    except ValueError:
        return True
    return False


def _normalize(text: str) -> str:
    """Return a ticket's text in lower case and without whitespace. Raise TicketError if its length or
    prefix is wrong."""
    if not isinstance(text, str):
        raise TicketError(f"a ticket must be a string that starts with {PREFIX!r}")
    text = "".join(text.split()).lower()
    if not text:
        raise TicketError(f"the ticket is empty. {_ADVICE}")
    if len(text) > MAX_TICKET:
        raise TicketError(f"a ticket has at most {MAX_TICKET} characters, but this has {len(text)}. {_ADVICE}")
    if not text.startswith(PREFIX):
        raise TicketError(_describe_wrong_prefix(text))
    return text


def _describe_wrong_prefix(text: str) -> str:
    if re.match(r"hub\d", text):
        return (
            f"this ticket starts with {text[:4]!r}, but this program reads only {PREFIX!r}. "
            "Upgrade the program, or make a new ticket."
        )
    if is_relay_ticket(text):
        return f"this is a relay ticket, {_FOR_RELAY_OPTION}"
    if is_url(text):
        return f"this is a URL, but only iroh tickets work here: a ticket starts with {PREFIX!r}. {_ADVICE}"
    if _NODE_ID.fullmatch(text):
        return f"this is a bare NodeId, not a ticket: add its address, as in NODE_ID@HOST:PORT. {_ADVICE}"
    return f"a ticket starts with {PREFIX!r}, but this starts with {text[:8]!r}. {_ADVICE}"


def _decode_payload(text: str) -> bytes:
    """Decode a ticket's base32, verify its checksum, and return the version byte followed by the JSON."""
    digits = text[len(PREFIX) :]
    for position, digit in enumerate(digits, len(PREFIX) + 1):
        if digit not in _ALPHABET:
            raise TicketError(f"{digit!r} at character {position} is not valid in a ticket. {_ADVICE}")
    if not (payload := from_base32(digits, _CHECKSUM_DOMAIN)):
        raise TicketError(f"the ticket is cut off or mistyped ({len(text)} characters, checksum wrong). {_ADVICE}")
    return payload


def _find_problem(node_id: object, addrs: object, relays: object, secret: object, hosts: object) -> str | None:
    """Describe the first invalid field of a ticket, or return None if all are valid."""
    if not isinstance(node_id, str) or not _NODE_ID.fullmatch(node_id):
        return "its NodeId must be 64 lower-case hex digits"
    for name, value, limit in (("addrs", addrs, MAX_ADDRS), ("relays", relays, MAX_RELAYS)):
        if not isinstance(value, (list, tuple)) or not all(_is_text(one) for one in value):
            return f"its {name} must be a list of strings of 1 to {MAX_TEXT} printable characters"
        if len(value) > limit:
            return f"it has {len(value)} {name}, and the limit is {limit}"
    if not isinstance(hosts, (list, tuple)) or len(hosts) > MAX_HOSTS or not all(map(is_host, hosts)):
        return f"its hosts must be a list of at most {MAX_HOSTS} host names with ports, such as hub.example.org:4433"
    if secret is not None and not _is_text(secret):
        return f"its secret must be a string of 1 to {MAX_TEXT} printable characters"
    return None


def _is_text(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value) <= MAX_TEXT and value.isprintable()
