"""The alerts about the store and about consumer groups."""

from __future__ import annotations

from typing import Final

from broker.monitoring.alerts.expression import Growth, Increase, Metric
from broker.monitoring.alerts.rule import RECENTLY, Console, Rule, in_words

__all__ = ["RULES"]

SLOW_COMMIT_SECONDS, MAX_SLOW_COMMIT_SHARE = 1.0, 0.01
"""When a commit is slow (a bucket's bound), and the share of commits that may be."""
MAX_AGED_SHARE: Final = 0.5
MAX_BACKLOG_SECONDS: Final = 300

_commits = Increase(Metric("broker_store_commit_seconds_count"))
_quick_commits = Increase(Metric("broker_store_commit_seconds_bucket", ("le",), only={"le": str(SLOW_COMMIT_SECONDS)}))
_waiting, _members = Metric("broker_name_waiting"), Metric("broker_name_members")

RULES: Final = (
    Rule(
        name="StoreFails",
        severity="page",
        condition=(Increase(Metric("broker_store_errors_total")) > 0)
        | (Increase(Metric("broker_store_damaged_total")) > 0),
        summary="the store of {hub} has failed commits, failed reads or damaged events",
        runbook="""
            A commit or a read failed, or stored events are damaged. The log says which. While commits fail, no event of
            a durable topic is acknowledged.

            - If the store is [Redis](operate/redis.md#as-the-hubs-store), check that it runs and that the hub reaches
              it. The hub reconnects by itself. Until then, it exports no metrics of consumer groups.
            - If the disk is full, free some space. The hub recovers by itself.
            - The hub [skips damaged events](operate/storage.md#when-the-store-is-damaged).
              `broker store DIR --check` lists the affected topics.
            - If the hub cannot open the database file,
              [restore it from a backup](operate/storage.md#back-up-and-restore) or move it away.
            """,
        console=Console(
            "While commits fail, no event of a durable topic is acknowledged. The log gives the cause. Free some "
            "disk space, or bring Redis back; the hub then recovers by itself."
        ),
    ),
    Rule(
        name="StoreSlow",
        severity="warn",
        condition=(Metric("broker_store_commit_age_seconds") > SLOW_COMMIT_SECONDS)
        | ((_commits - _quick_commits) / _commits > MAX_SLOW_COMMIT_SHARE),
        summary=f"store commits of {{hub}} take over {SLOW_COMMIT_SECONDS:g} s",
        runbook=f"""
            The current commit, or over {MAX_SLOW_COMMIT_SHARE:.0%} of the recent ones, took more than
            {SLOW_COMMIT_SECONDS:g} s. Publishers are waiting for the disk.

            Check what else uses the disk, or stop storing the busiest topics (`topics.retention`).
            """,
        console=Console(
            "Publishers wait for the disk. Check what else uses it, or stop storing the busiest topics "
            "(topics.retention).",
            "topics",
        ),
    ),
    Rule(
        name="StoreFull",
        severity="warn",
        condition=Increase(Metric("broker_store_removed_total", ("why",), only={"why": "room"})) > 0,
        summary=f"{{hub}} evicted {{value:stored event}} early {RECENTLY}",
        runbook="""
            The hub is evicting events before their retention policy requires it, because it has reached `store.bytes`,
            `store.free_bytes`, `topics.max_topics` or 80% of Redis's `maxmemory`.

            `broker store DIR` lists the space that each topic uses.
            """,
        console=Console(
            "The hub has reached store.bytes, store.free_bytes, topics.max_topics or Redis's maxmemory.", "topics"
        ),
    ),
    Rule(
        name="RedisReplicaBehind",
        severity="warn",
        condition=Increase(Metric("broker_store_tail_dropped_total")) > 0,
        summary=f"{{hub}} dropped {{value:commit}} that a Redis replica may lack {RECENTLY}",
        runbook="""
            A Redis replica is further behind than the [tail](operate/redis.md#replicas-and-failover) of commits that
            the hub keeps in memory. Nothing is lost yet, but a failover to that replica would lose acknowledged events.

            `INFO replication` at the primary shows the replica. Repair or remove it, and postpone planned failovers
            until it has caught up.
            """,
        console=Console("A failover to that replica would lose acknowledged events. Repair or remove it."),
    ),
    Rule(
        name="PublishersBlocked",
        severity="warn",
        condition=Metric("broker_store_blocked_publishers") > 0,
        wait=60,
        summary="{value:publisher} must wait for the store of {hub}",
        runbook="""
            The hub does not accept or acknowledge some publishers' events, because topics with
            [`until_acked`](operate/storage.md#keeping-work-until-it-is-acknowledged) have reached a limit, Redis has
            reached its `maxmemory`, or commits are more than `store.waiting_bytes` behind. No acknowledged event is
            lost, but publishers time out.

            The hub's log names the topic and the limit. `broker ls TICKET groups` shows which group is behind. Start or
            add its workers, delete a group that is no longer used, raise the limit, or
            [purge the topic](operate/storage.md#purging-a-topic). Publishing resumes by itself.
            """,
        console=Console(
            "Topics with until_acked have reached a limit, Redis is full, or the disk is too slow. The log says which. "
            "Add workers, raise the limit, or purge the topic.",
            "topics",
        ),
    ),
    Rule(
        name="ClockJumped",
        severity="warn",
        condition=Metric("broker_store_clock_jumped") > 0,
        summary="the clock of {hub} has jumped",
        runbook="""
            The hub's system clock has jumped.

            If the new date is correct, do nothing: stored events
            [keep their age](operate/storage.md#when-the-clock-jumps). If it is wrong, correct the clock within a day
            and before the hub restarts. Otherwise the hub deletes those events of its earlier runs that are too old
            according to the wrong date.

            On Redis, the dates of the hub and of Redis differ by over an hour. Events keep their age; correct the
            clock that is wrong.
            """,
        console=Console(
            "If it is wrong, correct it within a day and before a restart. Otherwise the hub trusts it, and deletes "
            "events that appear too old."
        ),
    ),
    Rule(
        name="NameLoses",
        severity="page",
        condition=Increase(Metric("broker_name_lost_total"), stored_by="name") > 0,
        summary=f"consumer group {{name}} lost {{value:event}} {RECENTLY}",
        runbook="""
            Events were removed, expired or damaged before a [consumer group](programs/consumer-groups.md) had
            acknowledged them.

            `broker ls TICKET groups --json` shows the topics and the reasons. Add members to the group, or raise
            `topics.retention`.
            """,
        console=Console(
            "They were removed or expired before a member acknowledged them. Add members, or raise topics.retention.",
            "topics",
        ),
    ),
    Rule(
        name="NameHistoryUnknown",
        severity="warn",
        condition=Metric("broker_name_unknown") > 0,
        summary="consumer group {name} may have missed events",
        runbook="""
            A consumer group reports the verdict `unknown`, because the hub's
            [store was lost or restored](programs/consumer-groups.md), or the group's topics were not durable. The group
            keeps working.

            Publish again what is missing. Then end the alert with
            `broker group TICKET --accept-loss --key DATA/admin.key`.
            """,
        console=Console(
            "Stored events may be missing. Publish them again, then run “broker group --accept-loss”.", "topics"
        ),
    ),
    Rule(
        name="NameNearLoss",
        severity="page",
        condition=Metric("broker_name_aged_ratio") > MAX_AGED_SHARE,
        summary="the oldest event of consumer group {name} has used {value:percent} of its retention time",
        runbook=f"""
            A consumer group's oldest unacknowledged event has used more than {MAX_AGED_SHARE:.0%} of its topic's
            retention time. The group is far behind, it postpones the event, or a handler hangs. In the last case, the
            number of events in progress (`in flight` in `broker ls TICKET groups`) does not fall.

            Add or restart members, or raise the age in `topics.retention`.
            """,
        console=Console(
            "The event may be removed before it is processed. Add members, or raise topics.retention.", "topics"
        ),
    ),
    Rule(
        name="NameBacklog",
        severity="warn",
        # Hubs of 0.3.0 and earlier have only the second metric.
        condition=((Metric("broker_name_due_seconds") | Metric("broker_name_oldest_seconds")) > MAX_BACKLOG_SECONDS)
        & (_members > 0)
        & (Growth(_waiting) + Growth(Metric("broker_name_out")) >= 0),
        wait=60,
        summary="consumer group {name} is {value:second} behind and is not catching up",
        runbook=f"""
            A consumer group has members, but an event has been due for over {in_words(MAX_BACKLOG_SECONDS)} and its
            backlog has not shrunk {RECENTLY}. A postponed event is due from the end of its delay, as is a failed one
            until it has failed five times.

            Watch `broker ls TICKET groups`. If events are still acknowledged, the members are too slow: add members,
            or raise their `concurrency`. If none is, a handler hangs or keeps failing: read the members' logs and
            restart them. Silence the alert for a group whose jobs are meant to take this long.
            """,
        console=Console("Its members are too slow, or a handler hangs. Add members, or restart them.", "topics"),
    ),
    Rule(
        name="NameUnattended",
        severity="warn",
        condition=(_waiting > 0) & (_members < 1),
        wait=300,
        summary="consumer group {name} has no member and {value:waiting event}",
        runbook="""
            Events are waiting in a consumer group that has no connected member.

            Start a member. If the group is no longer needed, delete it with
            `broker group TICKET GROUP --forget --key DATA/admin.key`, which discards its waiting events.
            """,
        console=Console(
            "Start its workers. If it is no longer needed, delete it with “broker group --forget”.", "topics"
        ),
    ),
    Rule(
        name="DeadLetters",
        severity="warn",
        condition=(Metric("broker_name_dead_unhandled") > 0) | (Increase(Metric("broker_name_dead_total")) > 0),
        summary="consumer group {name} has {value:dead letter}",
        runbook=f"""
            Events of a consumer group failed their last attempt and became dead letters. The alert stays while a stored
            dead letter is unacknowledged, or if there was a new one {RECENTLY}.

            `broker group TICKET GROUP --list-dead --key DATA/admin.key` shows their ids and errors. After you have
            fixed the cause, redeliver the events with `--retry-dead` in place of `--list-dead`, or dismiss them with
            `--discard-dead`. Both apply to all open dead letters, unless you choose some with `--id N`.
            """,
        console=Console(
            "They failed their last attempt. Open the group to see why, and to retry or discard them.",
            "topics",
        ),
    ),
)
