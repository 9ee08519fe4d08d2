//! Runs iroh-gossip's protocol (HyParView and Plumtree) for one swarm: feeds events to its state machine and applies
//! the resulting effects. Nothing here waits, so one peer cannot block another. `link.rs` sends the messages, and
//! `wire/tree.rs` decides when the broadcast tree changes.

use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use iroh_gossip::proto::topic::{InEvent, OutEvent, Timer};
use iroh_gossip::proto::{Command, Event, PeerData, Scope, TopicId};
use tokio::time::Instant;

use crate::gossip::message::{self, FramedMessage, Kind, Message};
use crate::gossip::protocol::{
    FIRST_GRAFT_DELAY, NEXT_GRAFT_DELAY, Payload, Protocol, SHUFFLE_INTERVAL,
};
use crate::gossip::swarm::SwarmState;
use crate::runtime::counters::Traffic;

/// The neighbours that a new member requests with high priority, so that they evict another neighbour if necessary.
const FIRST_NEIGHBOURS: usize = 2;
/// A member requests further neighbours up to this number, but only from peers that have a free slot.
const ENOUGH_NEIGHBOURS: usize = 4;

/// The changes to the broadcast tree that the state machine requested in one step.
#[derive(Debug, Default)]
pub struct TreeChanges {
    graft: bool,
    prune: bool,
}

/// The services that a swarm's protocol needs from its endpoint.
pub trait Host {
    /// Returns the endpoint's NodeId.
    fn node_id(&self) -> PublicKey;
    /// Returns the size limit of a gossip message in bytes.
    fn message_bytes(&self) -> usize;
    /// Returns the traffic counters of all swarms.
    fn traffic(&self) -> &Traffic;
    /// Returns the median round-trip time to the gossip peers.
    fn round_trip(&self) -> Duration;
    /// Queues a message for a peer, dialling it if necessary. Returns false if the peer's queue was full.
    fn send(&self, peer: PublicKey, topic: TopicId, message: FramedMessage) -> bool;
    /// Records a peer's address as another member reported it. It is tried in addition to what a hub reported.
    fn learn_from_swarm(&self, peer: PublicKey, data: &PeerData);
}

/// The protocol of one swarm, locked so that it can be advanced by one step.
pub struct Node<'a, H> {
    host: &'a H,
    swarm: &'a SwarmState,
    protocol: MutexGuard<'a, Protocol>,
}

impl<'a, H: Host> Node<'a, H> {
    /// Locks the protocol state of a swarm.
    pub fn lock(host: &'a H, swarm: &'a SwarmState) -> Self {
        Self {
            host,
            swarm,
            protocol: swarm.protocol(),
        }
    }

    /// Handles a message from a peer.
    pub fn on_message(&mut self, peer: PublicKey, kind: Kind, message: Message) {
        // Plumtree would treat the sender of a late prune or graft as a neighbour from then on.
        let stranger = !self.protocol.neighbours.contains(&peer);
        if stranger && kind.is_broadcast() && kind != Kind::Payload {
            return;
        }
        match kind {
            Kind::Graft => self.protocol.tree.unprune(&peer),
            Kind::Prune => self.protocol.tree.pruned_by(peer),
            _ => {}
        }
        let changes = self.handle(InEvent::RecvMessage(peer, message));
        if stranger {
            self.add_neighbour();
        } else if changes.prune
            && self.protocol.tree.wants_messages(&peer)
            && let Some(graft) = message::graft()
        {
            // Plumtree has stopped sending to the peer as well. This undoes that.
            self.handle(InEvent::RecvMessage(peer, graft));
        }
    }

    /// Asks one more known peer with a free slot to become a neighbour, if there are few. A member with only two
    /// neighbours is too often cut off by slow ones.
    fn add_neighbour(&mut self) {
        let count = self.protocol.neighbours.len();
        if count > self.protocol.peak_neighbours {
            self.protocol.peak_neighbours = count;
            if (FIRST_NEIGHBOURS..ENOUGH_NEIGHBOURS).contains(&count) {
                self.ask_one_of(&[]);
            }
        }
    }

    /// Remembers these peers, and asks one of all known peers to become a neighbour.
    fn ask_one_of(&mut self, peers: &[PublicKey]) {
        if let Some(list) = message::peer_list(peers) {
            self.handle(InEvent::RecvMessage(self.host.node_id(), list));
        }
    }

    /// Asks a peer to let this node into the swarm.
    pub fn join(&mut self, peer: PublicKey) {
        self.handle(InEvent::Command(Command::Join(vec![peer])));
    }

    /// Enters the swarm by asking some of these peers to become neighbours; the others replace those that fail. A
    /// regular join would bring five neighbours, each of which drops another: when 100 spokes joined at once, each made
    /// ten connections.
    pub fn join_candidates(&mut self, candidates: &[PublicKey]) {
        for _ in 0..FIRST_NEIGHBOURS.min(candidates.len()) {
            self.ask_one_of(candidates);
        }
    }

    /// Handles the end of the last connection to a peer, or a failed dial. HyParView replaces a lost neighbour and a
    /// peer that times out, but not one that refuses immediately.
    pub fn on_disconnected(&mut self, peer: PublicKey) {
        let alone = self.protocol.neighbours.is_empty();
        self.handle(InEvent::PeerDisconnected(peer));
        if alone {
            self.ask_one_of(&[]);
        }
    }

    /// Sends a batch or a head to the whole swarm.
    pub fn broadcast(&mut self, content: Bytes) {
        self.handle(InEvent::Command(Command::Broadcast(content, Scope::Swarm)));
    }

    /// Sends a chunk to the whole swarm, as if this node only forwarded it. Released versions know no chunks: they
    /// forward them like anything else, but disconnect a neighbour that is their origin.
    pub fn broadcast_chunk(&mut self, content: &Bytes) {
        if let Some(message) = message::from_origin(content) {
            self.handle(InEvent::RecvMessage(self.host.node_id(), message));
        }
    }

    /// Notifies the neighbours that this node is leaving, and drops the state machine.
    pub fn quit(&mut self) {
        self.handle(InEvent::Command(Command::Quit));
        self.protocol.state = None;
        self.protocol.neighbours.clear();
    }

    /// Feeds an event to the state machine and applies the resulting effects.
    pub fn handle(&mut self, event: InEvent<PublicKey>) -> TreeChanges {
        let now = Instant::now();
        let Some(state) = &mut self.protocol.state else {
            return TreeChanges::default();
        };
        let effects: Vec<_> = state.handle(event, now).collect();
        let mut changes = TreeChanges::default();
        // A payload goes to several neighbours, which share one buffer.
        let mut last: Option<(Message, Option<FramedMessage>)> = None;
        for effect in effects {
            match effect {
                OutEvent::SendMessage(peer, message) => {
                    let framed = match last.take() {
                        Some((same, framed)) if same == message => framed,
                        _ => message::encode(&message, self.host.message_bytes()),
                    };
                    if let Some(framed) = &framed {
                        changes.graft |= framed.kind == Kind::Graft;
                        changes.prune |= framed.kind == Kind::Prune;
                        self.send(peer, framed.clone());
                    }
                    last = Some((message, framed));
                }
                OutEvent::EmitEvent(event) => self.emit(event, now),
                OutEvent::ScheduleTimer(delay, timer) => self.schedule(delay, timer, now),
                OutEvent::PeerData(peer, data) => self.host.learn_from_swarm(peer, &data),
                // Other swarms may use the connection. The watchdog closes it when none does.
                OutEvent::DisconnectPeer(_) => {}
            }
        }
        if let Some(due) = self.next_due()
            && self.protocol.alarm.is_none_or(|alarm| due < alarm)
        {
            self.protocol.alarm = Some(due);
            self.swarm.timers_changed.notify_one();
        }
        changes
    }

    fn send(&mut self, peer: PublicKey, message: FramedMessage) {
        let protocol = &mut *self.protocol;
        if message.kind.is_broadcast() && !protocol.neighbours.contains(&peer) {
            return;
        }
        match message.kind {
            Kind::Prune if !protocol.tree.prune(peer) => return,
            Kind::Graft => protocol.tree.unprune(&peer),
            Kind::Payload => protocol.busy = true,
            _ => {}
        }
        let bytes = message.bytes.len() as u64;
        match self.host.send(peer, self.swarm.topic_id, message) {
            true => self.swarm.totals.sent_bytes.add(bytes),
            false => self.swarm.totals.unsent.inc(),
        }
    }

    fn emit(&mut self, event: Event<PublicKey>, now: Instant) {
        let protocol = &mut *self.protocol;
        match event {
            Event::NeighborUp(peer) => {
                protocol.neighbours.insert(peer);
                self.host.traffic().gossip_neighbours_up.inc();
            }
            Event::NeighborDown(peer) => {
                protocol.neighbours.remove(&peer);
                protocol.tree.unprune(&peer);
                self.host.traffic().gossip_neighbours_down.inc();
            }
            Event::Received(payload) => {
                let from = payload.delivered_from;
                if from == self.host.node_id() {
                    return;
                }
                protocol.busy = true;
                protocol.tree.received(from, now - self.swarm.began);
                if protocol.received.len() >= self.swarm.max_received {
                    protocol.received.pop_front();
                    protocol.overrun = true;
                }
                protocol.received.push_back(Payload {
                    content: payload.content,
                    origin: payload.scope.is_direct().then_some(from),
                });
            }
        }
        self.swarm.arrived.notify_one();
    }

    fn schedule(&mut self, delay: Duration, timer: Timer<PublicKey>, now: Instant) {
        if delay == FIRST_GRAFT_DELAY || delay == NEXT_GRAFT_DELAY {
            let now = now - self.swarm.began;
            self.protocol
                .tree
                .hold(timer, delay == NEXT_GRAFT_DELAY, now);
        } else if delay == SHUFFLE_INTERVAL {
            self.protocol.timers.insert(now + delay, timer.clone());
            self.protocol.shuffle = Some(timer);
        } else {
            self.protocol.timers.insert(now + delay, timer);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let graft = self.protocol.tree.next_due(self.host.round_trip());
        let graft = graft.map(|due| self.swarm.began + due);
        let timer = self.protocol.timers.first().copied();
        graft.into_iter().chain(timer).min()
    }

    /// Fires the timers that are due. Returns when the next one is due.
    fn fire(&mut self) -> Option<Instant> {
        let now = Instant::now();
        while let Some((_, timer)) = self.protocol.timers.pop_before(now) {
            let shuffle = self.protocol.shuffle.as_ref() == Some(&timer);
            if shuffle && !std::mem::take(&mut self.protocol.busy) {
                self.schedule(SHUFFLE_INTERVAL, timer, now);
            } else {
                self.handle(InEvent::TimerExpired(timer));
            }
        }
        let (round_trip, elapsed) = (self.host.round_trip(), now - self.swarm.began);
        while let Some(timer) = self.protocol.tree.take_due(round_trip, elapsed) {
            if self.handle(InEvent::TimerExpired(timer)).graft {
                for timer in self.protocol.tree.take_unasked() {
                    self.handle(InEvent::TimerExpired(timer));
                }
            }
        }
        self.protocol.alarm = self.next_due();
        self.protocol.alarm
    }
}

/// Fires the timers of a swarm until the future is dropped.
pub async fn run_timers(host: &impl Host, swarm: &SwarmState) {
    loop {
        let due = Node::lock(host, swarm).fire();
        let changed = swarm.timers_changed.notified();
        match due {
            Some(due) => drop(tokio::time::timeout_at(due, changed).await),
            None => changed.await,
        }
    }
}
