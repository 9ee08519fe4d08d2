"""Serves the subscribers that need a topic's events in the hub's order across publishers, so that they end on its last
value. protocol/topics/order.py is their side of it."""

from __future__ import annotations

from collections.abc import Mapping

from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.state import TopicState, lost_frame
from broker.hub.topics.watermarks import StartPosition
from broker.protocol.messages import PendingMessage, ReplayMessage
from broker.protocol.topics.verdict import Repair

__all__ = ["ask_to_replay", "repair_in_order", "reply_before_replay"]


def ask_to_replay(lagging: LaggingSubscribers, state: TopicState, peer: int) -> bool:
    """Tell a subscriber that needs the hub's order to subscribe again from its positions. Return whether it is one."""
    if is_ordered := lagging.ordered.matches(peer, state.topic):
        lagging.send_in_order(peer, [ReplayMessage(state.topic).frame()])
    return is_ordered


def reply_before_replay(lagging: LaggingSubscribers, peer: int, starts: Mapping[TopicState, StartPosition]) -> None:
    """Send the queued reply to a resubscription behind all events read so far, so that only its replay follows it."""
    reply = lagging.replies.pop(peer)
    for state, start in starts.items():
        if batch := state.lagging.get(peer):
            state.lagging[peer] = None
            lagging.send_in_order(peer, batch.frames, {state: batch.events})
        if peer in state.lagging and start.since is not None and not state.ring.durable:  # a rewind reports no losses
            lost = state.ring.evicted_after(state.ring.received_up_to(start.since))
            lagging.count_lost(state, peer, lost)
            reply += (lost_frame(state.topic, *span) for span in lost)
    lagging.send_in_order(peer, reply)
    for state, start in starts.items():
        ring = state.ring
        is_overwritten = not ring.durable and (start.after or 0) < ring.first_index
        if start.since is None and len(ring) and (is_overwritten or not start.push):
            ask_to_replay(lagging, state, peer)  # its watermark would leave gaps to repairs, which keep no order


def repair_in_order(lagging: LaggingSubscribers, state: TopicState, peer: int, gap: Repair) -> bool:
    """Leave requested events to a replay and return True, unless no other sequence's events may come between."""
    ring = state.ring
    sequence = ring.sequences.get(gap.publisher, gap.epoch)
    if sequence is None or gap.first > sequence.newest:
        return False
    oldest = ring.oldest_seq(sequence)
    before = ring.index_after({sequence: gap.first - 2}) if gap.first > oldest else 0
    if all(one is sequence for one in ring.sequences_from(before)):
        return False
    index = ring.index_after({sequence: gap.first - 1}) if gap.first >= oldest else ring.first_index
    if peer in state.lagging and ring.cursor(peer).index <= index:
        lagging.send_now(peer, [PendingMessage(*gap).frame()])
        return True
    return ask_to_replay(lagging, state, peer)
