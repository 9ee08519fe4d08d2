"""The alerts about events and calls."""

from __future__ import annotations

from typing import Final

from broker.monitoring.alerts.expression import WINDOW, Increase, Metric
from broker.monitoring.alerts.rule import RECENTLY, Console, Rule, in_words
from broker.monitoring.site import GROUP_LABELS, select

__all__ = ["FAILED_CALLS", "RULES"]

MAX_FAILURES, FAILURE_WINDOW = 5, 600
"""The failed or slow calls, or failed handlers, that never raise an alert, so that a mistyped command is ignored.
Failures are counted over this many seconds, so that those of a rarely used operation add up."""
MAX_FAILED_SHARE: Final = 0.05
SLOW_CALL_SECONDS, MAX_SLOW_SHARE = 1.0, 0.01
"""When a call is slow (a bucket's bound), and the share of calls that may be."""
MAX_MISSING_SECONDS: Final = 5
"""Seconds for which a subscriber may lack a broadcast. The alert's wait also covers a spoke's longest backoff."""

FAILED_CALLS: Final = Metric("broker_calls_total", ("code",), skip={"code": ("OK", "ABORTED")})
"""Failed calls by operation. A call that its caller aborted has not failed."""


def _count(name: str, *without: str) -> Increase:
    """Return the increase of a counter whose first scrape may already hold a count."""
    return Increase(Metric(name, without), from_zero=True)


def _incomplete_broadcasts(selector: str) -> str:
    """Return PromQL for the number of subscribers that lack a broadcast, with one series for all hubs of a group.

    That series has the labels of the oldest hub, so that a site's labels reach the alert. While no hub has the topic,
    as during a restart, the last scrapes count, so that the alert does not resolve.
    """
    same, seconds = ", ".join((*GROUP_LABELS, "topic")), select("broker_coverage_missing_seconds", selector)
    missing = select("broker_coverage_subscribers", 'status=~"behind|offline|missed"', selector)
    started = select("process_start_time_seconds", selector)

    def count(started: str, seconds: str, missing: str) -> str:
        return (
            f"0 * max without (instance) (bottomk by ({same}) (1,\n"
            f"  {started} + on (job, instance) group_right () 0 * {seconds}\n))\n"
            f"+ on ({same}) group_left () sum by ({same}) (\n  {missing}\n)\n"
            f"and on ({same}) {seconds} > {MAX_MISSING_SECONDS}"
        )

    last = (f"last_over_time({series}[2m])" for series in (started, seconds, missing))
    return f"{count(started, seconds, missing)}\nor {count(*last)}\nunless on ({same}) {seconds}"


_failed, _failed_lately = (Increase(FAILED_CALLS, window, from_zero=True) for window in (WINDOW, FAILURE_WINDOW))
_timed = _count("broker_call_seconds_count")
_slow = _timed - Increase(
    Metric("broker_call_seconds_bucket", ("le",), only={"le": str(SLOW_CALL_SECONDS)}), from_zero=True
)
_reported_missing = _count("broker_subscriber_dropped_events_total") + _count("broker_subscriber_lost_events_total")
_missing = _count("broker_spoke_events_dropped_total") + _count("broker_spoke_events_lost_total")
_raised, _raised_lately = (
    Increase(Metric("broker_spoke_handler_errors_total"), window, from_zero=True) for window in (WINDOW, FAILURE_WINDOW)
)

RULES: Final = (
    Rule(
        name="EventsLost",
        severity="page",
        condition=(_count("broker_events_lost_total", "carrier") > 0)
        | (Increase(Metric("broker_observer_events_lost_total")) > 0),
        summary=f"{{value:event}} lost{{topic: on topic }} at {{instance}} {RECENTLY}",
        runbook="""
            The hub removed events before a subscriber had read them. Either the subscriber was slower than the
            publishers for longer than its backpressure budget (`max_block`), or it was disconnected for longer than the
            topic's retention. History that was removed before a subscription with `since="start"` began is not counted.

            `broker ls TICKET spokes` shows which subscriber lost events. Make it faster, or raise `topics.retention`
            (`topics.ring_events` for a hub without a data directory). The policy `drop_oldest` does not prevent loss.
            It moves the loss into the subscriber, where SubscribersMissEvents reports it.
            """,
        console=Console(
            "The hub removed them before a subscriber read them. Make the subscriber faster, or raise topics.retention "
            "or topics.ring_events.",
            "spokes",
        ),
    ),
    Rule(
        name="BroadcastIncomplete",
        severity="warn",
        condition=_incomplete_broadcasts,
        wait=60,
        summary="the newest event of topic {topic} has not reached {value:subscriber}",
        runbook=f"""
            A subscriber of a [broadcast topic](uses/monitoring.md#coverage-of-broadcasts) has lacked an event for more
            than {MAX_MISSING_SECONDS} s. There is one alert for each topic, however many hubs and subscribers it
            concerns.

            The Overview dashboard lists the missing subscribers, from `broker_coverage_missing_subscriber_seconds`. Act
            on their `status`:

            - `offline`: the device is off or has no network. The alert resolves when it has returned and caught up. If
              it will not return, run `broker forget TICKET NODE_ID --key DATA/admin.key` with the label `node_id` of
              that metric, or ban it. A program that was stopped on purpose is listed if it did not
              [close its spoke](programs/services.md#signals-and-cancellation) on SIGTERM.
            - `behind`: it is connected, and its program does not read or its link is too slow. See SlowConsumer.
            - `missed`: it has lost the event, or reconnected without asking for it or after it had expired. Publish the
              event again, and let the program subscribe with `since="last"`.

            A hub that is cut off from its cluster also counts the devices that have moved to the others; see
            PeerHubUnreachable. If the devices of a topic are often off, silence the alert for that `topic`.
            """,
    ),
    Rule(
        name="VerdictPending",
        severity="warn",
        condition=Metric("broker_observer_sequences", ("verdict",), only={"verdict": "pending"}) > 0,
        wait=30,
        summary="observer {instance} is missing events",
        runbook="""
            The [testbed](uses/testbed.md)'s observer is missing events. There are three causes:

            - The publisher is gone and no other node has the events. They are reported as `lost` after 31 s.
            - A publisher has reconnected and is still resending them over a slow link.
            - The hub does not answer repair requests. See LoopLag and SlowConsumer.
            """,
    ),
    Rule(
        name="SlowConsumer",
        severity="warn",
        condition=Metric("broker_slow_consumers") > 0,
        wait=30,
        summary="{hub} has {value:lagging subscriber}",
        runbook="""
            A subscriber is lagging, so the hub serves it from the ring or the store. With the policy `block`, it may
            delay publishers.

            `broker ls TICKET spokes` identifies the subscriber. It catches up by itself once it reads faster than
            events are published.
            """,
        console=Console(
            "They can delay publishers, and lose events that leave the hub's buffer. Check which ones are behind.",
            "topics",
        ),
    ),
    Rule(
        name="DeliveriesDropped",
        severity="warn",
        condition=_count("broker_events_dropped_total", "carrier") > 0,
        summary=f"{{hub}} dropped {{value:event}} of topic {{topic}} for slow subscribers {RECENTLY}",
        runbook="""
            A subscriber's connection lagged until the events it needed had left the ring, so the hub gave up on
            delivering them. The subscriber has been told which events it lost; see EventsLost. With
            `carrier="datagram"`, the alert counts datagrams for which a connection had no capacity.

            Events that a subscriber discards from its own queue are not counted here; see SubscribersMissEvents.
            """,
        console=Console(
            "A subscriber lagged until the hub no longer had its events. It has been told which ones it lost.", "topics"
        ),
    ),
    Rule(
        name="SubscribersMissEvents",
        severity="warn",
        condition=(_reported_missing > 0) | (_missing > 0),
        summary=f"subscribers at {{instance}} dropped or lost {{value:event}}{{topic: of topic }} {RECENTLY}",
        runbook="""
            Subscribers dropped or lost events. A hub raises this alert from their reports and names the topic. A
            [scraped spoke](uses/monitoring.md#metrics-of-a-spoke) also raises it for itself. The column `dropped` of
            `broker ls TICKET spokes` shows which subscribers are affected, and these metrics give the cause:

            - `broker_subscriber_dropped_events_total`: the program reads too slowly and its policy is `drop_oldest`.
              Make it faster, raise `SpokeOptions.subscription_events`, or use the policy `block`. If only the newest
              events matter, silence the alert for the topic and the spoke.
            - `broker_subscriber_lost_events_total`: a gap could not be repaired. See EventsLost. History that
              `since="start"` no longer finds is not counted.

            Browsers and spokes of older versions send no reports, so their drops are not counted.
            """,
        console=Console(
            "A program reads too slowly under the policy drop_oldest, or a gap could not be repaired.", "spokes"
        ),
    ),
    Rule(
        name="HandlersFailing",
        severity="warn",
        condition=(_raised_lately > MAX_FAILURES) & (_raised > 0),
        summary=f"{{kind}} handlers of spoke {{instance}} failed {{value:time}} in {in_words(FAILURE_WINDOW)}",
        runbook=f"""
            Event handlers of a [scraped spoke](uses/monitoring.md#metrics-of-a-spoke) raised more than {MAX_FAILURES}
            exceptions in {in_words(FAILURE_WINDOW)}. The spoke's log has the errors.

            If the label `kind` is `listener`, the events are not delivered again. If it is `group`, the consumer group
            retries them, and they become dead letters after their last attempt.
            """,
    ),
    Rule(
        name="TopicsNotShared",
        severity="warn",
        condition=Metric("broker_topics_unshared") + Metric("broker_hubs_unshared") > 0,
        wait=90,
        summary="events from other hubs do not reach {hub}: {reason}",
        runbook="""
            Some events that are published at another hub of the cluster do not reach this one, so its subscribers get
            the verdict `unknown`. The hub's log names the topics. The label `reason` gives the cause.
            The first two apply only while a hub runs an earlier release:

            - `no_gossip`: one of the hubs has `gossip.enabled = false`, or their `gossip.message_bytes` differ.
            - `no_swarm`: too many topics have a swarm, or the topic has too many publishers.
            - `not_copied`: another hub stores the topic in Redis, but this hub's
              `topics.retention` excludes the topic.
            """,
        console=Console("The log names the topics and the cause. Their subscribers get the verdict unknown.", "topics"),
    ),
    Rule(
        name="GossipIneffective",
        severity="warn",
        # Without `reason`, which can alternate and would restart the wait.
        condition=Metric("broker_gossip_ineffective", ("reason",)) > 0,
        wait=120,
        summary="gossip saves no bandwidth for topic {topic} at {hub}",
        runbook="""
            An active topic is delivered by gossip, although streams would cost the hub no more. Delivery is not
            affected. The hub logs these topics every ten minutes, and the label `reason` of `broker_gossip_ineffective`
            gives the cause:

            - `serves_nobody`: every subscriber receives the topic by stream (`by gossip` is 0 in
              `broker ls TICKET topics`). The subscribers run with `--no-gossip`, use WebSocket, or cannot reach each
              other over UDP.
            - `saves_nothing`: the hub sends more bytes into the swarm than subscribers receive by gossip. There are too
              few subscribers or too few events.

            Open UDP between the subscribers, remove `carrier="gossip"` from the programs, or set the topic to
            `"stream"` in `topics.carriers`. A swarm that the hubs of a cluster share does not raise this alert, because
            it also carries the topic between them.
            """,
        console=Console("Check that subscribers can reach each other, or use streams (topics.carriers).", "topics"),
    ),
    Rule(
        name="CallsFailing",
        severity="page",
        condition=(_failed / _count("broker_calls_total", "code") > MAX_FAILED_SHARE)
        & ((_failed > MAX_FAILURES) | (_failed_lately > MAX_FAILURES)),
        wait=30,
        summary="{value:percent} of the calls to operation {operation} through {hub} are failing",
        runbook=f"""
            More than {MAX_FAILED_SHARE:.0%} of an operation's calls ended with an error {RECENTLY}, and more than
            {MAX_FAILURES} did in {in_words(FAILURE_WINDOW)}. The operation `other` stands for those that the hub has
            never routed a call to, and for those beyond `metrics.operation_labels`.

            Break `broker_calls_total` down by `code`:

            | Code | Where to look |
            |---|---|
            | `EXECUTION_ERROR` | The handler fails in the spoke that provides the operation. |
            | `TIMEOUT` | The providing spoke is too slow. |
            | `OPERATION_NOT_FOUND` | The providing spoke is not connected. The hub's log names the operation. |
            | `ACCESS_DENIED` | The caller's scopes do not allow the call. |
            """,
        console=Console(
            "Call the failing operation to see its error. If it is not listed, its spoke has disconnected.",
            "operations",
        ),
    ),
    Rule(
        name="CallsSlow",
        severity="warn",
        condition=(_slow > MAX_FAILURES) & (_slow / _timed > MAX_SLOW_SHARE),
        wait=60,
        summary=f"{{value:call}} to {{operation}} through {{hub}} took over {SLOW_CALL_SECONDS:g} s {RECENTLY}",
        runbook=f"""
            More than {MAX_SLOW_SHARE:.0%} of an operation's calls, and more than {MAX_FAILURES}, took over
            {SLOW_CALL_SECONDS:g} s {RECENTLY}.

            The Calls dashboard shows the latency of each operation. If all are slow, see LoopLag and check CPU usage.
            Silence the alert for an operation that is meant to take this long.
            """,
        console=Console(
            "If the hub's event loop is not lagging, the time is spent in the spoke that handles the calls.",
            "operations",
        ),
    ),
)
