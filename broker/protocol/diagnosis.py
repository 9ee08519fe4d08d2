"""Turns what ``broker doctor`` has observed into findings, each with what to do about it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import Final, Literal, NamedTuple
from urllib.parse import urlsplit

from broker.protocol.address import is_private
from broker.protocol.dial_findings import (
    ADDRESS_WORDING,
    DialFinding,
    Fact,
    facts_of,
    names_a_cause,
    read_hub_refusal,
    read_relay_refusal,
    udp_advice,
)

__all__ = [
    "ANSWERS",
    "Finding",
    "HubTest",
    "NetworkTest",
    "Observations",
    "RelayTest",
    "diagnose",
    "exit_status",
]

Status = Literal["ok", "unknown", "warning", "failed"]

ANSWERS: Final = "the hub answers"
ADDRESS_RESULTS: Final[Mapping[str, str]] = {**ADDRESS_WORDING, Fact.WRONG_NODE: "another node answers"}
MAX_CLOCK_ERROR: Final = 60.0
"""Seconds by which this machine's clock may differ from a relay's without a warning."""
SLOW_LATENCY: Final = 0.5
"""The round trip to a relay, in seconds, from which iroh's address discovery and a dial may run out of time."""
EXPIRY_WARNING: Final = 14 * 86_400
"""Seconds before a relay's certificate expires from which that is a warning."""
RELAY_ADVICE: Final = {
    "unresolved": "check the name, and this machine's DNS servers",
    "no_route": "connect this machine to a network with the relay's IP version; if it needs a proxy, set https_proxy",
    "port_closed": "start the relay, or correct the port in its URL",
    "no_reply": "check that the relay runs and that its TCP port is open; behind a proxy, set https_proxy",
    "proxy": "correct the proxy's URL, or have the proxy allow CONNECT to the relay's port",
}
"""The advice for a relay's fault, by its cause. The messages of the other causes include their own advice."""
ADDRESS_ADVICE: Final[Mapping[str, str]] = {
    Fact.PORT_CLOSED: "start the hub, or get its current ticket",
    Fact.REJECTED: "allow UDP to this address",
    Fact.WRONG_NODE: "get the hub's current ticket, unless the address belongs to another private network",
}
ALLOW_UDP: Final = "allow outgoing UDP in this network's firewall"
FORWARD_PORT: Final = "forward a UDP port to the hub, and name it with `broker hub --advertise HOST:PORT`"


class Finding(NamedTuple):
    """One line of the report. ``subject`` is the address, relay or hub that it is about, if there can be several."""

    check: str
    status: Status
    text: str
    advice: str = ""
    subject: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayTest:
    """The result of testing one relay. Times are Unix times, and durations are in seconds."""

    url: str
    cause: str | None = None
    """The class of the fault (gossip_ext/src/relay/fault.rs), or None if the relay admits this key."""
    fault: str = ""
    latency: float | None = None
    """The round trip of a ping, or None if the relay answered none."""
    expires: float | None = None
    """When the relay's certificate expires; None without TLS."""
    clock_error: float | None = None
    """How far this machine's clock is ahead of the relay's."""
    server: str | None = None
    """The name of the web server in front of the relay, if it gives one."""
    udp_port: Fact | None = None
    """The result of testing the UDP port of the relay's address discovery."""
    proxy_variable: str | None = None
    proxy: str | None = None
    """The proxy that the variable names, without its credentials."""
    proxy_error: str | None = None
    proxied: bool | None = None
    """Whether the connection went through the proxy; None if there was no connection."""

    @property
    def name(self) -> str:
        """The URL without its pin."""
        url = urlsplit(self.url)
        return f"{url.scheme}://{url.netloc.rpartition('@')[2]}"

    @property
    def is_slow(self) -> bool:
        return self.latency is not None and self.latency >= SLOW_LATENCY

    @property
    def is_key_in_use(self) -> bool:
        return self.cause == "refused" and read_relay_refusal(self.fault) == "key in use"


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkTest:
    """The results of the relays' address discovery for this machine."""

    public_v4: str | None = None
    public_v6: str | None = None
    varies: bool | None = None
    """Whether two relays saw different public addresses; None if fewer than two answered."""
    discovering: frozenset[str] = frozenset()
    """The names of the relays whose address discovery answered."""
    local_port: int = 0
    """The port of the local IPv4 socket."""
    is_own_address: bool = False
    """Whether the public IPv4 address is one of this machine's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HubTest:
    """The result of dialling one hub at each address, and then by all ways together."""

    name: str
    addresses: dict[str, str] = field(default_factory=dict)
    """The result for each address and host name: `ANSWERS`, a `Fact`, or the text of another failure."""
    outcome: Literal["admitted", "guest", "refused", "unreachable"]
    """``guest`` is a hub that would look at an invite, because it has unspent ones."""
    reason: str = ""
    findings: Sequence[DialFinding] = ()
    """The findings behind ``reason``, if the hub was not reached."""
    path: str | None = None
    """``direct``, ``relay`` or ``websocket``; None if no connection lasted."""
    remote: str = ""
    rtt: float = 0.0
    announced: tuple[str, ...] = ()
    """The hub's current addresses: those in its registration, or else the ticket's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observations:
    """Everything that ``broker doctor`` has observed. ``network`` is None for a hub's WebSocket URL."""

    now: float
    node_id: str
    has_key: bool
    is_invite: bool
    network: NetworkTest | None
    relays: tuple[RelayTest, ...]
    hubs: tuple[HubTest, ...]
    member_lists: dict[str, int | str] = field(default_factory=dict)
    """For each URL of a cluster ticket, the number of hubs in its member list, or why it has given none."""


def diagnose(seen: Observations) -> list[Finding]:
    """Return the findings, from this machine outwards to the hubs."""
    findings: list[Finding] = []
    if (network := seen.network) is not None:
        findings += [_udp(seen, network), *_public_addresses(seen, network), _nat(network), *_proxy(seen), _clock(seen)]
        for relay in seen.relays:
            findings += _relay(seen, network, relay)
    findings += [_member_list(url, result) for url, result in seen.member_lists.items()]
    for hub in seen.hubs:
        findings += [_address(hub, address, result) for address, result in hub.addresses.items()]
        findings.append(_admission(seen, hub))
        if hub.path is not None:
            findings.append(_path(seen, hub))
    return findings


def exit_status(findings: list[Finding]) -> int:
    """Return 3 if no hub can be used, 1 if one can but a check has failed, and otherwise 0."""
    if not any(one.check == "hub" and one.status == "ok" for one in findings):
        return 3
    return 1 if any(one.status == "failed" for one in findings) else 0


def _member_list(url: str, result: int | str) -> Finding:
    if isinstance(result, int):
        return Finding("cluster", "ok", f"its signed member list names {result} hub(s)", subject=url)
    advice = "make this URL lead to the hubs' HTTP port, or correct cluster.urls and hand out a new ticket"
    return Finding("cluster", "failed", f"no member list: {result}", advice, url)


# This machine.


def _is_public(address: str) -> bool:
    return is_private(address) is False  # a host name is neither


def _udp_state(seen: Observations, network: NetworkTest) -> Literal["works", "local", "blocked", "unknown"]:
    """Return whether UDP gets out. Silence alone shows nothing, because the relay may have no address discovery."""
    replies = (ANSWERS, Fact.WRONG_NODE, Fact.PORT_CLOSED)
    answered = [address for hub in seen.hubs for address, result in hub.addresses.items() if result in replies]
    answered += [hub.remote for hub in seen.hubs if hub.path == "direct"]
    if network.discovering or any(map(_is_public, answered)):
        return "works"
    if any(relay.udp_port is Fact.PORT_CLOSED for relay in seen.relays):
        return "works"
    if any(relay.is_slow for relay in seen.relays):
        return "unknown"
    # A hub that is reached and has a public address has learned it by UDP, or was given it in order to answer there.
    reached = [hub for hub in seen.hubs if hub.path == "relay"]
    if any(_is_public(address) for hub in reached for address in hub.announced):
        return "blocked" if any(relay.udp_port is not None for relay in seen.relays) else "unknown"
    if any(relay.udp_port is Fact.REJECTED for relay in seen.relays):
        return "blocked"
    return "local" if answered else "unknown"


def _udp(seen: Observations, network: NetworkTest) -> Finding:
    match _udp_state(seen, network):
        case "works":
            return Finding("udp", "ok", "works")
        case "local":
            return Finding("udp", "ok", "works in the local network; nothing outside it has answered")
        case "blocked":
            text = "seems blocked: neither a relay nor the hub answers by UDP"
            return Finding("udp", "warning", text, ALLOW_UDP)
        case _:
            return Finding("udp", "unknown", "nothing has answered by UDP")


def _public_addresses(seen: Observations, network: NetworkTest) -> Iterator[Finding]:
    for family, address in (("IPv4", network.public_v4), ("IPv6", network.public_v6)):
        if address is not None:
            yield Finding("public address", "ok", address, subject=family)
        else:
            text = "no relay has reported one" if seen.relays else "there is no relay to ask"
            yield Finding("public address", "unknown", text, subject=family)


def _keeps_port(network: NetworkTest) -> bool:
    return network.public_v4 is not None and network.public_v4.endswith(f":{network.local_port}")


def _nat(network: NetworkTest) -> Finding:
    if network.varies:
        text = "symmetric: each destination sees another port, so only peers with an open port are reached directly"
        return Finding("nat", "warning", text)
    if network.public_v4 is None:
        return Finding("nat", "unknown", "no public IPv4 address is known")
    if network.is_own_address and _keeps_port(network):
        return Finding("nat", "ok", "none: the public address is this machine's own")
    if network.varies is False:
        return Finding("nat", "ok", "all relays see the same address and port, which allows direct paths")
    if _keeps_port(network):
        return Finding("nat", "ok", "keeps the local port, which usually allows direct paths")
    return Finding("nat", "unknown", "changes the port; only a second relay could show whether it is symmetric")


def _proxy(seen: Observations) -> list[Finding]:
    findings = []
    for relay in seen.relays:
        where = f"{relay.proxy} (from {relay.proxy_variable})"
        if relay.proxy_error is not None:
            text = f"{relay.proxy_variable} is ignored: {relay.proxy_error}"
            findings.append(Finding("proxy", "warning", text, "write it as http://USER:PASSWORD@HOST:PORT"))
        elif relay.proxied:
            findings.append(Finding("proxy", "ok", f"{where} leads to {relay.name}"))
        elif relay.proxy is not None and relay.proxied is None:
            findings.append(Finding("proxy", "failed", f"{where} does not lead to {relay.name}"))
        elif relay.proxy is not None:
            text = f"{where} does not lead to {relay.name}, which is reached directly"
            findings.append(Finding("proxy", "warning", text, "add the relay's host to no_proxy"))
    return list(dict.fromkeys(findings)) or [Finding("proxy", "ok", "none in use")]


def _time(unix: float) -> str:
    days, minutes = divmod(int(unix // 60), 24 * 60)
    return f"{date.fromordinal(date(1970, 1, 1).toordinal() + days)} {minutes // 60:02}:{minutes % 60:02} UTC"


def _milliseconds(seconds: float) -> str:
    return f"{max(1, round(seconds * 1000))} ms"


def _duration(seconds: float) -> str:
    units = (("days", 86_400), ("h", 3_600), ("min", 60))
    unit, size = next(((unit, size) for unit, size in units if seconds >= 2 * size), ("s", 1))
    return f"{seconds / size:.0f} {unit}"


def _clock(seen: Observations) -> Finding:
    advice = "set this machine's clock, for example by NTP"
    errors = [relay.clock_error for relay in seen.relays if relay.clock_error is not None]
    if errors and abs(error := min(errors, key=abs)) > MAX_CLOCK_ERROR:
        direction = "ahead of" if error > 0 else "behind"
        text = f"{_time(seen.now)} is {_duration(abs(error))} {direction} the relay's clock"
        return Finding("clock", "warning", text, f"{advice}, or the relay's")
    if errors:
        return Finding("clock", "ok", f"{_time(seen.now)} agrees with the relay's clock")
    if any(relay.cause == "dates" for relay in seen.relays):
        text = f"{_time(seen.now)} is outside the dates of a relay's certificate"
        return Finding("clock", "failed", text, f"if that is not the time, {advice}")
    return Finding("clock", "unknown", f"{_time(seen.now)}; no relay has told its time")


# Relays.


def _relay(seen: Observations, network: NetworkTest, relay: RelayTest) -> Iterator[Finding]:
    name = relay.name
    if relay.latency is None:
        yield Finding("relay", "failed", relay.fault, RELAY_ADVICE.get(relay.cause or "", ""), name)
        return
    yield Finding("relay", "ok", f"answers in {_milliseconds(relay.latency)}", subject=name)
    yield _certificate(seen, relay)._replace(subject=name)
    yield _relay_admission(seen, relay)._replace(subject=name)
    if name in network.discovering:
        yield Finding("discovery", "ok", "reports this machine's public address", subject=name)
    else:
        yield Finding("discovery", "warning", *_no_discovery(seen, network, relay), name)


def _certificate(seen: Observations, relay: RelayTest) -> Finding:
    if urlsplit(relay.url).scheme != "https":
        return Finding("certificate", "ok", "none: the relay uses plain HTTP")
    if "@" in relay.url:
        return Finding("certificate", "ok", "its key matches the pin")
    if relay.expires is None:
        return Finding("certificate", "ok", "trusted")
    text = f"trusted, and valid until {_time(relay.expires)}"
    if relay.expires - seen.now < EXPIRY_WARNING:
        return Finding("certificate", "warning", text, "renew the relay's certificate")
    return Finding("certificate", "ok", text)


def _key_advice(seen: Observations) -> str:
    if seen.has_key:
        return f"this key's NodeId is {seen.node_id}"
    return "this run has a new identity; give the program's own with --key FILE"


def _relay_admission(seen: Observations, relay: RelayTest) -> Finding:
    if relay.cause is None:
        return Finding("admission", "ok", "admits this key")
    if relay.is_key_in_use:
        advice = "that program was not disturbed; stop it, or use another key, to test the path through the relay"
        return Finding("admission", "warning", relay.fault, advice)
    if relay.cause == "refused" and read_relay_refusal(relay.fault) not in ("hub is away", "busy"):
        return Finding("admission", "failed", f"refuses this key: {relay.fault}", _key_advice(seen))
    return Finding("admission", "failed", relay.fault, RELAY_ADVICE.get(relay.cause, ""))


def _no_discovery(seen: Observations, network: NetworkTest, relay: RelayTest) -> tuple[str, str]:
    """Return why a relay that works has not reported this machine's address, and what to do."""
    url = urlsplit(relay.url)
    if url.scheme != "https":
        return "a relay without TLS has no address discovery", "run the relay with --data, or with a certificate"
    port = f"UDP port {url.port or 7842}"
    state = _udp_state(seen, network)
    if state == "blocked":
        return "no address discovery, because UDP seems blocked here", ALLOW_UDP
    if relay.is_slow and relay.udp_port is Fact.NO_REPLY:
        return "address discovery has not answered in time on this slow link", "a running spoke keeps trying"
    if relay.server:
        text = f"the relay behind {relay.server} offers no address discovery on {port}"
        return text, "run the relay with TLS on port 7842, open that port for UDP, and use a URL without a port"
    if state == "works":
        return f"the relay offers no address discovery on {port}", f"open or forward the relay's {port}"
    text = f"the relay's {port} does not answer: UDP is blocked here or there"
    return text, f"open the relay's {port}, and {ALLOW_UDP}"


# Hubs.


def _address(hub: HubTest, address: str, result: str) -> Finding:
    if result == ANSWERS:
        return Finding("address", "ok", result, subject=address)
    if hub.path == "direct" and hub.remote == address:
        return Finding("address", "ok", f"{ANSWERS} after hole punching", subject=address)
    text = ADDRESS_RESULTS.get(result, result)
    if hub.outcome != "unreachable":  # most addresses of a hub behind NAT lead nowhere, and need not
        return Finding("address", "unknown", text, subject=address)
    return Finding("address", "warning", text, ADDRESS_ADVICE.get(result, ""), address)


def _admission(seen: Observations, hub: HubTest) -> Finding:
    """Return the finding on whether a hub admits the key or, if it was not reached, on the likeliest cause."""

    def finding(status: Status, text: str, advice: str = "") -> Finding:
        return Finding("hub", status, text, advice, hub.name)

    if hub.outcome == "admitted":
        return finding("ok", "admits this key")
    if hub.outcome == "guest" and seen.is_invite:
        return finding("ok", "answers, and has unspent invites; this one was not presented, so it is not spent")
    if hub.outcome != "unreachable":
        if seen.is_invite and read_hub_refusal(hub.reason).is_unlisted:
            return finding("failed", "has no unspent invite, so this one is spent or expired", "ask for a new invite")
        return finding("failed", f"refuses this key: {hub.reason}", _key_advice(seen))
    if seen.network is None:
        return finding("failed", hub.reason)
    if any(relay.is_key_in_use for relay in seen.relays):
        return finding("unknown", "not reached, because another program with this key has the relay")
    if Fact.RELAY_SLOW in facts_of(hub.findings):
        return finding("failed", "has not answered in time on this slow link", "give a longer --connect-timeout")
    if any(relay.cause is None for relay in seen.relays) and Fact.RELAY_WORKS in facts_of(hub.findings):
        advice = "start the hub; if it runs, its log says why it cannot use the relay"
        return finding("failed", "is not connected to the relay, or is silent", advice)
    if seen.relays or names_a_cause(hub.findings):
        return finding("failed", "not reached by any address or relay", "see the findings above")
    advice = f"check that the hub runs and that the ticket is its current one; {udp_advice(hub.findings)}"
    return finding("failed", "not reached at any address", advice.removesuffix("; "))


def _path(seen: Observations, hub: HubTest) -> Finding:
    rtt = f"round trip {_milliseconds(hub.rtt)}"
    if hub.path != "relay" or seen.network is None:
        text = f"direct to {hub.remote}, {rtt}" if hub.path == "direct" else "by WebSocket"
        return Finding("path", "ok", text, subject=hub.name)
    why, advice = _why_relayed(seen, seen.network, hub)
    return Finding("path", "warning", f"stays on the relay, {rtt}: {why}", advice, hub.name)


def _why_relayed(seen: Observations, network: NetworkTest, hub: HubTest) -> tuple[str, str]:
    """Return the likeliest reason why the hub is reached only through a relay, and the advice for it."""
    if _udp_state(seen, network) == "blocked":
        return "UDP seems blocked in this network", ALLOW_UDP
    if not network.discovering:
        relay = next((relay for relay in seen.relays if relay.latency is not None), None)
        if relay is not None:
            return _no_discovery(seen, network, relay)
    public = [address for address in hub.announced if _is_public(address)]
    if not public:
        return "the hub has no public address, so UDP may be blocked in its network", f"allow it, or {FORWARD_PORT}"
    families = {address.startswith("[") for address in public}
    if not any(own and is_v6 in families for is_v6, own in ((False, network.public_v4), (True, network.public_v6))):
        return "the hub and this machine have no IP version in common", "give one of them the other's"
    if network.varies:
        return "this network's NAT is symmetric", FORWARD_PORT
    if hub.rtt >= SLOW_LATENCY:
        return "hole punching has not finished in time on this slow link", "a running spoke keeps trying"
    if network.varies is None and not _keeps_port(network):
        return "this network's NAT changes ports, and is probably symmetric", FORWARD_PORT
    return "the hub's NAT is probably symmetric, or a firewall blocks UDP to the hub", FORWARD_PORT
