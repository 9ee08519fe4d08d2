"""A seeded fleet of `Exchange` machines with a `Mesh`, on lines with a rate and a delay."""

import heapq
import itertools
import math
from collections import Counter
from random import Random

from broker.protocol.exchange.download import Unpacked, WrongPiece
from broker.protocol.exchange.machine import MAX_COPIES, HubExchange, ReceiverExchange
from broker.protocol.exchange.mesh import Mesh, Node
from broker.protocol.exchange.messages import MAX_RUN, TICK, Kind, Packet, hash_piece
from broker.protocol.exchange.peer import Peer
from broker.protocol.exchange.rate import RateLimit
from broker.protocol.exchange.upload import Uploader

PIECE_BITS, HEADER_BYTES = 200_000, 100


def piece(index):
    return b"piece %d\n" % index


def count_in(data):
    return Packet.decode(data).body.count(b"\n") if data[0] == Kind.DATA else 0


class Line:
    """Rates are in Mbit/s."""

    def __init__(self, up=2, down=10, delay=0.025):
        self.up, self.down, self.delay = up * 1e6, down * 1e6, delay
        self.up_free = self.down_free = self.longest_queue = self.pieces_in = 0


class Device:
    """``fault`` is "false" (sends wrong pieces), "withholding" (offers, and sends none) or "silent".

    ``rate`` is its limit in pieces a second.
    """

    def __init__(self, fleet, line, *, fault=None, have=0, is_hub=False, rate=math.inf, max_run=MAX_RUN):
        self.fleet, self.line, self.fault, self.peers = fleet, line, fault, {}
        self.counts, self.done_at, self.skew = Counter(), math.inf, fleet.rng.uniform(0, 1e6)
        self.max_run = max_run
        self.down = RateLimit(rate, lambda: self.now)
        self.up = RateLimit(rate, lambda: self.now)
        own = {} if is_hub else {"allowance": math.ceil(MAX_COPIES * fleet.count), "credit": self.up.credit}
        uploader = Uploader(fleet.count, self.upload, fleet.rng.random, self.now, is_hub=is_hub, **own)
        self.exchange = HubExchange(uploader) if is_hub else ReceiverExchange(uploader, self, have, self.now)
        self.node = Node(str(len(fleet.devices)), str(id(line)), self.exchange.is_whole, rate)

    @property
    def now(self):
        return self.fleet.now + self.skew

    def connect(self, other, role):
        round_trip = 0 if self.line is other.line else 2 * (self.line.delay + other.line.delay)
        max_run = min(self.max_run, other.max_run)
        self.peers[other] = Peer(lambda data: self.fleet.carry(self, other, data), role, round_trip, max_run)
        self.exchange.add(self.peers[other], self.now)

    def receive(self, sender, data):
        assert all(len(run) <= self.max_run for run in Packet.decode(data).runs)
        self.counts["packets"] += 1
        self.down.spend(count_in(data))
        try:
            if sender in self.peers:
                self.exchange.receive(self.peers[sender], data, self.now)
        except WrongPiece:
            self.counts["wrong"] += 1
            self.fleet.mesh.give_up(self.node, sender.node.id, is_wrong=True)

    def upload(self, peer, run):
        assert all(self.exchange.have >> index & 1 for index in run)
        self.counts["sent"] += len(run)
        self.up.spend(len(run))
        if self.fault != "withholding":
            peer.send(peer.data_packet(run, [piece(index + (self.fault == "false")) for index in run]))

    def room(self):
        return self.down.credit()

    def unpack(self, first, body):
        return [Unpacked(one, one, hash_piece(index, one)) for index, one in enumerate(body.splitlines(True), first)]

    def write(self, pieces):
        assert all(one.data == piece(index) for index, one in pieces.items())
        self.counts["written"] += len(pieces)
        if self.exchange.is_whole:
            self.done_at = self.fleet.now
            self.fleet.at(self.fleet.now + 0.1, self.fleet.mesh.finish, self.node)


class Fleet:
    def __init__(self, seed, count=60, hub_up=6):
        self.rng, self.count, self.now, self.devices = Random(seed), count, 0.0, {}
        self.events, self.order, self.largest = [], itertools.count(), Counter()
        self.mesh, self.hub = Mesh(self.tell, self.rng.random), Device(self, Line(hub_up, 1000, 0.01), is_hub=True)
        self.hub.exchange.publish(b"".join(hash_piece(index, piece(index)) for index in range(count)), self.hub.now)

    def add(self, line=None, *, uploads=True, **options):
        device = Device(self, line or Line(), **options)
        self.devices[device.node] = device
        if uploads:
            self.mesh.add(device.node)
        return device

    def tell(self, node, other, role):
        device, other = self.devices[node], self.devices[other]
        if role:
            device.exchange.roles.append(role)
            device.connect(other, role)
        else:
            device.exchange.roles.remove(device.peers[other].role)
            device.exchange.remove(device.peers.pop(other), device.now)

    def at(self, time, *call):
        heapq.heappush(self.events, (time, next(self.order), call))

    def carry(self, sender, receiver, data):
        self.largest[data[0]] = max(self.largest[data[0]], len(data))
        bits, up, down = (
            PIECE_BITS * count_in(data) or 8 * (len(data) + HEADER_BYTES),
            sender.line,
            receiver.line,
        )

        def arrive():
            down.down_free = max(self.now, max(down.down_free, self.now - bits / up.up) + bits / down.down)
            down.pieces_in += count_in(data)
            self.at(down.down_free, receiver.receive, sender, data)

        if sender.fault == "silent" and self.now > 0:
            return
        if up is down:
            self.at(self.now + 0.001, receiver.receive, sender, data)
            return
        up.longest_queue = max(up.longest_queue, up.up_free - self.now)
        up.up_free = max(up.up_free, self.now) + bits / up.up
        self.at(up.up_free + up.delay + down.delay, arrive)

    def run(self, awaited):
        """Return the seconds until these devices have the file."""
        self.mesh.settle()
        for device in self.devices.values():
            if not device.exchange.is_whole:
                self.hub.connect(device, "remote")
                device.connect(self.hub, "hub")
        for tick in range(1, 3000):
            while self.events and self.events[0][0] <= tick * TICK:
                self.now, _, (function, *arguments) = heapq.heappop(self.events)
                function(*arguments)
            if (last := max(one.done_at for one in awaited)) < math.inf:
                return last
            self.now = tick * TICK
            self.mesh.settle()
            for device in self.hub, *self.devices.values():
                device.exchange.tick(device.now)
        raise AssertionError("the exchange has stalled")
