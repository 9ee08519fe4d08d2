"""Hubs that replicate topics to each other, without a network."""

from broker.protocol.ticket import Ticket
from broker.protocol.wire import CLUSTER_CAPABILITY, GOSSIP, HUB_REPLAY, LINKED_TOPICS
from tests.hub.gossip.fleet import MEMBERS, Fleet, node
from tests.hub.gossip.rig import EPOCH

FIRST, SECOND, P, Q = 200, 201, node(301), node(302)


class Linked(Fleet):
    """A hub that is linked to the hubs `FIRST` and `SECOND`, for which the test speaks."""

    def __init__(self, **tables):
        super().__init__(**tables)
        for hub in (FIRST, SECOND):
            self.router.cluster.add(Ticket(node(hub)))
            self.router.links.trust_hubs()
            self.connect(hub, GOSSIP, CLUSTER_CAPABILITY, LINKED_TOPICS, HUB_REPLAY)
            self.send_message(hub, "hub.history", step="joined")

    def step(self, hub, step, id=0, **fields):
        self.send_message(hub, HUB_REPLAY, topic="a", id=id, step=step, **fields)

    def offer(self, heads):
        for hub in (FIRST, SECOND):
            for author, seq in heads.items():
                self.send_message(hub, "topic.head", topic="a", author=author, epoch=EPOCH, seq=seq)
            self.step(hub, "offer")
            self.send_message(hub, "hub.history", step="told")

    def last_step(self, hub):
        return next((one["detail"] for one in reversed(self.received(hub, HUB_REPLAY))), None)

    def origins(self, conn=MEMBERS[0]):
        return [(one["meta"]["author"], one["meta"]["seq"]) for one in self.received(conn, "a")]
