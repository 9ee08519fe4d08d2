"""Checks that every subscription has read each topic in the hub's order, and that those which began with the last value
have ended on it. Each exemption is a row of the table of orders in docs/reference/guarantees.md."""

from itertools import pairwise, product

from tests.sim.scenario import TOPICS
from tests.sim.world import Failure

__all__ = ["check_delivery_order"]


def check_delivery_order(run):
    checker = run.checker
    if "failures of Redis" in checker.counts:  # each hub then has its own order
        return
    history = checker.verdicts.by_process[run.hubs["h1"].name]
    has_one_history = len(checker.verdicts.histories) == 1 and not history.accepted_twice
    unstored = {history.log[index] for index in history.unstored} | history.uncommitted_at_crashes

    def describe(event):
        return f"{event[1]} of {run.names[event[0][1]]}"

    def is_surplus(record, event):
        is_forgotten = event[0] in checker.forgotten_sequences
        return is_forgotten and not checker.verdicts.is_due(record, history, history.index[event])

    for one, topic in product(checker.records, TOPICS):
        if not one.covers(topic) or one.sub.why:
            continue
        ordered = [event for event in history.log if event[0][0] == topic]
        if one.since == "last" and not one.ended and ordered and topic in one.ended_on and not one.lost:
            if (last := one.ended_on[topic]) != ordered[-1]:
                raise Failure(f"{one.name}: ended {topic} on {describe(last)}, and the hub on {describe(ordered[-1])}")
            checker.count("subscriptions that ended on the last value")
        if not has_one_history:
            continue
        without_hub = one.read_without_hub | (run.gossip.without_hub if run.redis else set())
        exempt = without_hub | (set() if one.since == "last" else unstored)
        read = [event for event in one.in_order_read if event[0][0] == topic and event in history.index]
        passed = -1  # what follows an event that came without a hub cannot wait for what that event has passed
        for event in read:
            if event in without_hub:
                passed = max(passed, history.index[event])
            elif history.index[event] < passed or is_surplus(one, event):
                exempt.add(event)
        if one.small_table and (one.reported_lost or one.expired):
            continue
        for before, after in pairwise(event for event in read if event not in exempt):
            between = history.log[history.index[after] : history.index[before]]
            # A hub answers no request for a sequence that it has forgotten and does not store.
            was_unanswered = after[1] - 1 in one.lost.get(after[0], ()) and not run.nothing_evicted()
            if between and not was_unanswered and not any(seq in one.lost.get(key, ()) for key, seq in between):
                raise Failure(f"{one.name}: read {topic} {describe(before)} before {describe(after)}, unlike the hub")
        checker.count("subscriptions in the hub's order")
