"""The alerts about processes and their connections: hubs, spokes and relays that are down, overloaded or cut off."""

from __future__ import annotations

from functools import partial
from typing import Final

from broker.monitoring.alerts import targets
from broker.monitoring.alerts.expression import TIME, WINDOW, Increase, Metric
from broker.monitoring.alerts.rule import RECENTLY, Console, Rule, in_words
from broker.monitoring.certificates import WARNING_PERIOD
from broker.monitoring.site import MARKERS

__all__ = ["RULES"]

MAX_RELAYED_SHARE: Final = 0.5
MAX_REFUSAL_RATE: Final = 0.2
"""Refused connections a second."""
MAX_DISCONNECTS, MAX_DISCONNECTS_EACH, CHURN_WINDOW = 10, 2, 300
"""The lost connections that are tolerated in total and for each connected spoke, and the seconds in which they are
counted. One outage disconnects every spoke once."""
LATE_SECONDS, MAX_LATE_SHARE, MAX_SECONDS_LOST = 0.25, 0.01, 5
"""When a timer of the event loop is late (a bucket's bound), the share that may be, and the most lag in a window."""
MAX_MEMORY_SHARE, MAX_MEMORY_BYTES = 0.9, 2e9
CERTIFICATE_DAYS: Final = WARNING_PERIOD // 86_400

_spokes = Metric("broker_spokes_connected", ("transport", "path"))
_relayed = Metric("broker_spokes_connected", ("transport", "path"), only={"path": "relay"})
_disconnects = Increase(
    Metric("broker_disconnects_total", ("reason",), skip={"reason": ("normal", "going_away")}),
    CHURN_WINDOW,
    from_zero=True,
)
# Spokes of earlier releases count only all connects, which include the first of each spoke in a process.
_reconnects = Increase(Metric("broker_spoke_reconnects_total"), CHURN_WINDOW) | Increase(
    Metric("broker_spoke_connects_total"), CHURN_WINDOW
).unless(Metric("broker_spoke_reconnects_total"))
_lag, _timers = Increase(Metric("broker_loop_lag_seconds_sum")), Increase(Metric("broker_loop_lag_seconds_count"))
_late = _timers - Increase(Metric("broker_loop_lag_seconds_bucket", ("le",), only={"le": str(LATE_SECONDS)}))
_memory = Metric("process_resident_memory_bytes") & Metric(MARKERS["hub"])
_memory_limit = Metric("broker_memory_limit_bytes")
_denied = Metric("broker_access_denied_total", skip={"action": ("call",)})
# Earlier releases count denials only as protocol errors.
_denied_by_old_hub = Increase(Metric("broker_protocol_errors_total", ("code",), only={"code": "access_denied"})).unless(
    Metric("broker_access_denied_total", ("action",))
)
_crash_loop = f"more than {targets.MAX_RESTARTS} times in {in_words(targets.RESTART_WINDOW)}"

RULES: Final = (
    Rule(
        name="HubDown",
        severity="page",
        condition=targets.hubs_down,
        wait=10,
        summary="{hub} cannot be scraped",
        runbook=f"""
            Prometheus cannot scrape a hub's metrics, or the hub has left service discovery and no other took its place.

            Check whether the process is running, and read the end of its log. If it is running, see LoopLag. Otherwise
            restart it with the same data directory, so that it keeps its ticket. Spokes then reconnect automatically,
            and publishers resend the events that were not acknowledged.

            If the target has never answered, check its address and port in Prometheus, and the hub's `--http`. The
            rules [presume](uses/alerts.md#targets-that-have-never-answered) from its job that it is a hub.

            For a hub that has left service discovery, the alert ends after {in_words(targets.VANISHED_FOR["hub"])}.
            Silence it for that long when you remove a hub on purpose, or rename its job. A hub with `cluster.secret`
            that stops in order needs no silence, as long as one of its peers is scraped.
            """,
    ),
    Rule(
        name="HubAbsent",
        severity="page",
        condition=targets.no_hub,
        wait=300,
        summary="Prometheus scrapes no hub{broker_selector: that matches }",
        runbook="""
            Prometheus knows no hub, and no scraped spoke is connected to one. No other alert about a hub can fire.

            - If the hub has never been scraped, check its target in Prometheus. The hub listens on `127.0.0.1` unless
              `--http` says otherwise.
            - Check that Prometheus loads `rules.yml`, and that the [selector](uses/alerts.md) matches the hub's labels.
            - Otherwise the last hub left service discovery some time ago. See HubDown.
            """,
    ),
    Rule(
        name="HubRestarts",
        severity="page",
        condition=lambda selector: targets.restarts(selector, "hub"),
        summary=f"{{hub}} restarted {{value:time}} in {in_words(targets.RESTART_WINDOW)}",
        runbook=f"""
            A hub has restarted {_crash_loop}. Each restart disconnects its spokes.

            Read the log of the previous run. If it ends without an error, the process was killed: check whether it
            reached its memory limit (see HubMemory) or failed a liveness check (see LoopLag).
            """,
    ),
    Rule(
        name="PeerHubUnreachable",
        severity="warn",
        condition=Metric("broker_cluster_peer_up") < 1,
        wait=120,
        summary="{hub} cannot reach its peer {peer}",
        runbook="""
            A hub has no connection to another hub of its [cluster](operate/cluster.md), so their spokes may not receive
            each other's events.

            The hub's log gives the reason. If the peer is down, see HubDown. If both hubs are running, check that UDP
            passes between them. If their addresses have changed, give each hub a name with `--advertise NAME:PORT`, or
            restart one with `--join` and the other's current ticket.

            Without Redis, the alert for a hub that was retired on purpose stays until you
            [remove it from the cluster](operate/cluster.md#remove-a-hub). With Redis, a hub that stops in order raises
            no alert. The alert for one that died ends when it returns, when a new hub starts, or after an hour.
            """,
        console=Console("Events may not cross between the hubs. Check that the peer runs and that UDP reaches it."),
    ),
    Rule(
        name="PeerHubLost",
        severity="warn",
        condition=Increase(Metric("broker_cluster_departures_total", ("reason",), only={"reason": "lost"})) > 0,
        summary=f"{{hub}} lost {{value:peer hub}} {RECENTLY}",
        runbook="""
            A hub has left a [cluster on Redis](operate/cluster.md#a-cluster-on-redis) without an orderly stop. It
            crashed, was killed, or reaches neither Redis nor its peers. Its spokes had to reconnect, and their calls in
            flight failed. The alert also fires if a new hub has already replaced it.

            The log of the reporting hub has the lost hub's NodeId. Read the end of that hub's log, and see HubMemory.
            If this happens during deployments, allow more time between SIGTERM and SIGKILL than `drain_timeout`.
            """,
        console=Console("It crashed, was killed or is cut off. Check that another hub has taken its place."),
    ),
    Rule(
        name="HubWithoutLease",
        severity="warn",
        condition=Metric("broker_cluster_lease_held") < 1,
        wait=30,
        summary="{hub} cannot renew its membership in Redis",
        runbook="""
            A hub cannot reach Redis, or its cluster is full. Its log says which. It stays ready, and still routes calls
            and live events. Without Redis, acknowledgements, consumer groups and invites wait, and the hub learns of no
            new or departed hub.

            If all hubs report this, check Redis. Otherwise check the network between this hub and Redis. The hub
            recovers by itself.
            """,
        console=Console("Redis is unreachable, or the cluster is full. Calls and live events continue."),
    ),
    Rule(
        name="SpokeDown",
        severity="warn",
        condition=targets.spokes_down,
        wait=20,
        summary="spoke {instance} of job {job} cannot be scraped",
        runbook="""
            Prometheus cannot scrape a spoke's metrics. If the spoke is down, calls to operations that only it provides
            fail with `OPERATION_NOT_FOUND`.

            If `broker ls TICKET spokes` still lists the spoke, only its HTTP port is unreachable.
            """,
    ),
    Rule(
        name="SpokesGone",
        severity="warn",
        condition=targets.spokes_gone,
        wait=20,
        summary="spoke {instance} of job {job} disappeared and was not replaced",
        runbook=f"""
            A spoke has left service discovery, and its job has fewer spokes than usual. Its container was killed, or
            removed with `--scale`. The alert resolves by itself after {in_words(targets.VANISHED_FOR["spoke"])}.
            """,
    ),
    Rule(
        name="SpokeWithoutHub",
        severity="warn",
        condition=targets.without_hub,
        wait=20,
        summary="spoke {instance} of job {job} is not connected to a hub",
        runbook="""
            A spoke is running but is not connected to a hub. Its `/readyz` gives the reason:

            - It has no ticket yet.
            - Its NodeId is banned or not admitted.
            - No hub answers at the addresses in the ticket. A hub that runs without `--data` or `--key` gets a new
              identity at each start, which invalidates earlier tickets.
            """,
    ),
    Rule(
        name="ProcessRestarts",
        severity="warn",
        condition=lambda selector: targets.restarts(selector, "spoke", "relay"),
        summary=f"{{instance}} of job {{job}} restarted {{value:time}} in {in_words(targets.RESTART_WINDOW)}",
        runbook=f"""
            A spoke or a relay has restarted {_crash_loop}. Read the log of its previous run.
            """,
    ),
    Rule(
        name="ConnectionChurn",
        severity="warn",
        condition=(_disconnects > MAX_DISCONNECTS) & (_disconnects > _spokes * MAX_DISCONNECTS_EACH)
        | (_reconnects > MAX_DISCONNECTS),
        wait=60,
        summary=f"{{instance}} lost {{value:connection}} in {in_words(CHURN_WINDOW)}",
        runbook=f"""
            Connections keep breaking. Within {in_words(CHURN_WINDOW)}, either a scraped spoke reconnected more than
            {MAX_DISCONNECTS} times, or a hub lost more than {MAX_DISCONNECTS} connections and more than
            {MAX_DISCONNECTS_EACH} for each connected spoke. The hub does not count connections that close in an orderly
            way.

            The hub's log names each spoke that disconnects, and `broker_disconnects_total` has the reasons. With
            `path_lost`, look for an unreliable network, or for a spoke that crashes or blocks its event loop. With
            `slow_consumer`, see SlowConsumer.
            """,
        console=Console("A spoke crashes or freezes, or its network fails. Check the recent disconnects.", "spokes"),
    ),
    Rule(
        name="RelayDown",
        severity="page",
        condition=partial(targets.down, role="relay"),
        wait=10,
        summary="relay {instance} cannot be scraped",
        runbook="""
            Prometheus cannot scrape a relay's metrics. Existing direct paths keep working. All other spokes behind NAT,
            including new ones, cannot reach the hub until one of its relays is back.

            Check whether the process is running. Look in its log for an unreadable certificate or a port that is
            already in use.
            """,
    ),
    Rule(
        name="HubNotReachableByRelay",
        severity="page",
        # A relay that does not admit the hub's probes has no series. The console shows this condition as NotReady.
        condition=Metric("broker_relay_reachable", ("relay",)) < 1,
        wait=15,
        summary="{hub} is unreachable through all of its relays",
        runbook="""
            The hub sends probes to itself through its relays, and none of them arrives. The hub keeps trying.

            The hub's `/readyz` gives the cause for each relay: it is down, its certificate is not trusted
            (`--relay-ca`), or its allow list does not include the hub. If you configure a second `--relay`, this alert
            fires only when both fail.
            """,
    ),
    Rule(
        name="SpokesStayOnRelay",
        severity="warn",
        condition=_relayed / _spokes > MAX_RELAYED_SHARE,
        wait=120,
        summary="{value:percent} of the spokes of {hub} have no direct path",
        runbook=f"""
            More than {MAX_RELAYED_SHARE:.0%} of a hub's spokes have no direct path. Everything still works, but the
            traffic takes a detour and loads the relay.

            This is expected behind symmetric NAT and where UDP is blocked; silence the alert there. Otherwise check
            that the relay's UDP port is open and that the relay uses TLS. Without TLS, peers cannot learn their public
            addresses. `broker_holepunch_attempts_total` shows whether direct paths are being attempted.
            """,
        console=Console(
            "Their traffic takes a detour through the relay. Check that the relay has TLS and an open UDP port.",
            "spokes",
        ),
    ),
    Rule(
        name="RelayRefuses",
        severity="warn",
        condition=Increase(Metric("broker_relay_server_refused_total")) > MAX_REFUSAL_RATE * WINDOW,
        wait=30,
        summary=f"relay {{instance}} refused {{value:connection}} {RECENTLY}",
        runbook="""
            NodeIds that the relay does not admit keep trying to connect. They can be spokes that the hub admits but the
            relay's `--allow-file` does not list, holders of invites, or strangers.
            """,
    ),
    Rule(
        name="ConnectionsRefused",
        severity="warn",
        condition=Increase(Metric("broker_refused_total")) > MAX_REFUSAL_RATE * WINDOW,
        wait=30,
        summary=f"{{hub}} refused {{value:connection}} {RECENTLY}: {{reason}}",
        runbook="""
            A peer that is banned or not admitted keeps trying to connect. Each attempt costs the hub a handshake.

            The hub's log has the NodeId. To admit the peer, use `broker invite` or add it to `admission.allow` in the
            config.
            """,
        console=Console(
            "A peer that is banned or not admitted keeps trying to connect. If it should have access, invite it.",
            "access",
        ),
    ),
    Rule(
        name="AccessDenied",
        severity="warn",
        condition=(Increase(_denied) | _denied_by_old_hub) > 0,
        summary=f"{{hub}} denied {{value:request}}{{action: to }} {RECENTLY}",
        runbook="""
            A spoke tried to publish, subscribe or offer an operation outside its scopes. It received an error and is
            still connected. Denied calls count towards CallsFailing instead.

            The hub's log names the spoke and the topic or operation. Correct the program, or extend its scopes
            (`access.scopes`).
            """,
        console=Console("A spoke's scopes do not allow this. The log names the spoke and the topic.", "access"),
    ),
    Rule(
        name="ProtocolErrors",
        severity="warn",
        condition=Increase(Metric("broker_protocol_errors_total", skip={"code": ("access_denied",)})) > 0,
        summary="a peer of {hub} violated the protocol: {code}",
        runbook="""
            A peer sent something that the hub cannot accept. The peer is an outdated or third-party implementation, a
            program with a mistake, or an attacker. The label `code` says what happened:

            - For a [close code](reference/protocol.md), such as `bad_json`, the hub closed the connection. Its log has
              the NodeId and the violation.
            - For any other code, such as `bad_topic` or `unknown_type`, the hub answered with `hub.error` and kept the
              connection open. That message tells the peer the details.
            """,
        console=Console("A peer sent an invalid message. If it was disconnected for that, it is listed.", "spokes"),
    ),
    Rule(
        name="CertificateExpiring",
        severity="warn",
        condition=(Metric("broker_certificate_expiry_timestamp_seconds") - TIME) / 86_400 < CERTIFICATE_DAYS,
        summary="the TLS certificate of {instance} has {value:day} left",
        runbook=f"""
            The TLS certificate of a hub or relay expires in less than {CERTIFICATE_DAYS} days, or has expired. Browsers
            and WebSocket spokes cannot connect to a hub with an expired certificate, and nobody can use such a relay.

            Replace the certificate's file (`web.cert` at a hub, `--tls-cert` at a relay), which is reloaded without a
            restart. If the alert stays, check the other certificates in the chain, and read the log.
            """,
        console=Console("Renew the certificate (web.cert). Once it has expired, WebSocket clients cannot connect."),
    ),
    Rule(
        name="ConfigReloadFailed",
        severity="warn",
        condition=Metric("broker_config_last_reload_successful") < 1,
        summary="{instance} could not reload its config",
        runbook="""
            A hub or relay was told to reload its config, and refused the new one. It still uses the previous admission,
            access rules and certificate, so access that was meant to be revoked still works. A restart may fail.

            The log has the key and the line after "the reload failed". Correct the file, test it with `broker check`,
            and send SIGHUP again.
            """,
        console=Console("The previous access rules are still in use. Correct the error in the log, and reload again."),
    ),
    Rule(
        name="LoopLag",
        severity="warn",
        # A stall is a single sample however long it is, so the share of late timers alone would miss it.
        condition=(_lag > MAX_SECONDS_LOST) & (_late > 0.5) | _lag & (_late > 1.5) & (_late / _timers > MAX_LATE_SHARE),
        wait=30,
        summary=f"the event loop of {{instance}} lost {{value:second}} to lag {RECENTLY}",
        runbook=f"""
            A process's event loop runs late. Over {MAX_LATE_SHARE:.0%} of its timers were more than {LATE_SECONDS} s
            late, or such a stall occurred and the lag adds up to more than {MAX_SECONDS_LOST} s {RECENTLY}. The process
            has too little CPU, it was paused, or something is blocking the loop.

            - In a hub, the cause is too many events for one process, or a very large listing.
            - In a spoke, the cause is an `async` operation that blocks, or an operation that is marked `quick` but is
              slow.
            """,
        console=Console("The hub has too little CPU, or too many events for one process.", "topics"),
    ),
    Rule(
        name="HubMemory",
        severity="warn",
        condition=(_memory > _memory_limit * MAX_MEMORY_SHARE) | (_memory > MAX_MEMORY_BYTES).unless(_memory_limit),
        wait=30,
        summary="{hub} uses {value:bytes} of memory",
        runbook=f"""
            A hub uses more than {MAX_MEMORY_SHARE:.0%} of its container's memory limit (`broker_memory_limit_bytes`),
            or more than {MAX_MEMORY_BYTES / 1e9:g} GB if it has none. Compare its usage with these limits, and report a
            bug if they do not explain it:

            | Memory | Limit |
            |---|---|
            | `broker_ring_bytes` | `topics.log_bytes_total` |
            | `broker_store_waiting_bytes` | `store.waiting_bytes` |
            | `broker_queue_bytes` | The number of connections times their [queue limit](reference/limits.md) |
            """,
        console=Console("Lower topics.log_bytes_total, and look for spokes with long queues.", "spokes"),
    ),
)
