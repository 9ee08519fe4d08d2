//! Runs iroh-gossip's protocol (HyParView and Plumtree) for one swarm: feeds events to its state machine and applies
//! the resulting effects. Nothing here waits, so one peer cannot block another. `link.rs` sends the messages, and
//! `wire/tree.rs` decides when the broadcast tree changes.
//!
//! While a hub assigns the neighbours, HyParView only keeps the list of them: it requests no links and exchanges no
//! peers. A *guest* is a neighbour that was not assigned, such as a spoke that has lost its hub.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use iroh_gossip::proto::topic::{InEvent, OutEvent, Timer};
use iroh_gossip::proto::{Command, Event, PeerData, Scope, TopicId};
use tokio::time::Instant;

use crate::gossip::assignment::{Assignment, Role};
use crate::gossip::message::{self, FramedMessage, Kind, Message};
use crate::gossip::protocol::{
    EVICTION_INTERVAL, FIRST_GRAFT_DELAY, NEXT_GRAFT_DELAY, Payload, Protocol, SHUFFLE_INTERVAL,
};
use crate::gossip::swarm::SwarmState;
use crate::runtime::counters::Traffic;

/// The numbers of neighbours at which a member without a hub asks a peer with a free slot for one more.
const FEW_NEIGHBOURS: std::ops::Range<usize> = 2..4;

/// The most guests of a spoke, and of a hub, whose uplink is scarcer.
const MAX_GUESTS: usize = 6;
const MAX_HUB_GUESTS: usize = 2;
/// The peer lists that a member with a neighbour acts on between two shuffles. A full peer refuses a request with a
/// list, and each list causes another request, so without a limit a swarm of full peers never rests.
const MAX_PEER_LISTS: usize = 8;
/// How long a new member waits for a first payload from its parent before it heeds announcements. Those concern
/// payloads from before its links were made, and a graft would bend the tree.
const PARENT_WAIT: Duration = Duration::from_millis(1500);
/// The patience from which a member shares its public address (`SITE_PATIENCE` in broker/protocol/gossip/overlay.py).
const SITE_PATIENCE: Duration = Duration::from_secs(20);
/// The silence after which the grafts and prunes of a burst are undone. It is shorter than the heartbeat interval.
const RESTORE_DELAY: Duration = Duration::from_millis(1800);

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
    /// Finishes a swarm's stream to a peer, if there is one.
    fn finish(&self, peer: PublicKey, topic: TopicId);
    /// Drops the payloads of a swarm that have yet to reach a peer.
    fn abandon(&self, peer: PublicKey, topic: TopicId);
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
    pub fn on_message(&mut self, peer: PublicKey, kind: Kind, message: Message, frame: &[u8]) {
        // Plumtree would treat the sender of a late prune or graft as a neighbour from then on.
        let stranger = !self.protocol.neighbours.contains(&peer);
        if stranger && kind.is_broadcast() && kind != Kind::Payload {
            return;
        }
        let assigned = self.protocol.assignment.is_some();
        match kind {
            Kind::Graft => self.protocol.tree.unprune(&peer),
            Kind::Prune => {
                let in_burst = self.protocol.tree.is_in_burst(self.swarm.began.elapsed());
                if in_burst && self.role(&peer) == Some(Role::Child) {
                    self.host.abandon(peer, self.swarm.topic_id); // it has found a faster source
                }
                self.protocol.tree.pruned_by(peer);
            }
            Kind::Resume => {
                self.protocol.tree.unprune(&peer);
                self.inject(peer, message::graft(None));
                let summary = &frame[message::RESUME.len()..];
                for id in self.protocol.recent.missed(summary, self.owed_from(&peer)) {
                    self.inject(peer, message::graft(Some(id)));
                }
            }
            Kind::PeerList | Kind::Membership if assigned => return,
            Kind::PeerList if !self.protocol.neighbours.is_empty() => {
                self.protocol.peer_lists += 1;
                if self.protocol.peer_lists > MAX_PEER_LISTS {
                    return;
                }
            }
            Kind::Join if assigned && stranger && !self.has_room_for(&peer) => {
                return self.unlink(peer);
            }
            Kind::Announcement if assigned && self.awaits_parent() => return,
            _ => {}
        }
        let changes = self.handle(InEvent::RecvMessage(peer, message));
        if stranger && assigned {
            self.take_up(peer);
            self.await_request(peer);
        } else if stranger {
            self.add_neighbour();
        } else if changes.prune && self.protocol.tree.wants_messages(&peer) {
            // Plumtree has stopped sending to the peer as well. This undoes that.
            self.inject(peer, message::graft(None));
        }
    }

    /// Makes these peers the neighbours, in place of all others.
    pub fn assign(&mut self, roles: BTreeMap<PublicKey, Role>, patience: Duration) {
        self.protocol.tree.patience = patience;
        let payloads = self.protocol.recent.count;
        let assignment = self.protocol.assignment.get_or_insert_default();
        let before = assignment.replace(roles.clone(), payloads, Instant::now());
        if before == roles {
            return;
        }
        assignment.retry_after(None, Instant::now());
        let former = self.protocol.neighbours.iter().chain(before.keys());
        let former: BTreeSet<_> = former
            .filter(|peer| !roles.contains_key(*peer))
            .copied()
            .collect();
        for peer in former {
            if before.get(&peer) == Some(&Role::Child) {
                // It has another source now, and a backlog would only fill its line and this one.
                self.host.abandon(peer, self.swarm.topic_id);
            }
            match self.protocol.neighbours.contains(&peer) {
                true => self.unlink(peer),
                false => self.host.finish(peer, self.swarm.topic_id),
            }
        }
        for (peer, role) in roles
            .into_iter()
            .filter(|(peer, role)| before.get(peer) != Some(role))
        {
            if self.protocol.neighbours.contains(&peer) {
                self.take_up(peer);
            } else if self.dials_first(&peer, role) {
                self.tell(peer, message::neighbour());
            }
        }
        self.swarm.timers_changed.notify_one();
    }

    /// Returns whether this node requests a new link immediately, and not only after a pause.
    ///
    /// NAT routers open once both ends have dialled. That costs a second connection where there are none, so it is
    /// done only for the tree, which a burst waits for. A hub's router is open to its spokes already. The children of
    /// a member of a site are mostly behind the same router, and a second handshake with each would fill a slow uplink.
    fn dials_first(&self, peer: &PublicKey, role: Role) -> bool {
        match role {
            Role::Parent => true,
            Role::Child => !self.is_hub() && self.protocol.tree.patience < SITE_PATIENCE,
            Role::Spare => *peer < self.host.node_id(),
        }
    }

    fn is_hub(&self) -> bool {
        self.swarm.rules().hubs.contains(&self.host.node_id())
    }

    /// Leaves the choice of neighbours to HyParView. The current ones stay.
    pub fn unassign(&mut self) {
        for peer in self.missing() {
            self.host.finish(peer, self.swarm.topic_id);
        }
        self.protocol.assignment = None;
        self.protocol.tree.patience = Duration::ZERO;
    }

    fn role(&self, peer: &PublicKey) -> Option<Role> {
        self.protocol.assignment.as_ref()?.roles.get(peer).copied()
    }

    fn owed_from(&self, peer: &PublicKey) -> Option<u64> {
        let assignment = self.protocol.assignment.as_ref()?;
        assignment.owed_from(peer, Instant::now())
    }

    /// Returns the assigned peers that are not neighbours.
    fn missing(&self) -> Vec<PublicKey> {
        let assigned = self
            .protocol
            .assignment
            .iter()
            .flat_map(|one| one.roles.keys());
        assigned
            .filter(|peer| !self.protocol.neighbours.contains(*peer))
            .copied()
            .collect()
    }

    fn has_room_for(&self, peer: &PublicKey) -> bool {
        let is_hub = self.is_hub();
        let guests = self
            .protocol
            .neighbours
            .iter()
            .filter(|one| self.role(one).is_none());
        self.role(peer).is_some()
            || guests.count() < if is_hub { MAX_HUB_GUESTS } else { MAX_GUESTS }
    }

    fn awaits_parent(&self) -> bool {
        self.protocol.recent.is_empty() && self.swarm.began.elapsed() < PARENT_WAIT
    }

    /// Starts to use a neighbour in its role. A new parent is asked for what this node has missed.
    fn take_up(&mut self, peer: PublicKey) {
        self.restore(peer);
        if self.role(&peer) == Some(Role::Parent) {
            let summary = self.protocol.recent.summary(self.host.message_bytes() / 2);
            self.send(peer, message::resume(&summary));
        }
    }

    /// Sends a new neighbour no payloads until its own request arrives, if those of that round trip would do harm.
    ///
    /// For a spare, they would fill a narrow uplink for a second. For a child that is owed the beginning of a burst,
    /// they would overtake that, and so look like a gap.
    fn await_request(&mut self, peer: PublicKey) {
        let owed_from = self.owed_from(&peer);
        let is_owed_burst =
            owed_from.is_some_and(|first| self.protocol.recent.has_burst_from(first));
        let must_wait = is_owed_burst || self.role(&peer) == Some(Role::Spare);
        if must_wait && self.protocol.neighbours.contains(&peer) {
            self.protocol.tree.pruned_by(peer);
            self.inject(peer, message::prune());
        }
    }

    /// Asks a neighbour for payloads or for announcements, if it does not send what its role calls for.
    fn restore(&mut self, peer: PublicKey) {
        let role = self
            .role(&peer)
            .filter(|_| self.protocol.neighbours.contains(&peer));
        match (role, self.protocol.tree.has_pruned(&peer)) {
            (Some(Role::Spare), false) => {
                self.protocol.tree.force_prune(peer);
                self.tell(peer, message::prune());
            }
            (Some(Role::Parent | Role::Child), true) => {
                self.tell(peer, message::graft(None));
                self.inject(peer, message::graft(None));
            }
            _ => {}
        }
    }

    /// Ends or refuses the link with a peer.
    fn unlink(&mut self, peer: PublicKey) {
        self.tell(peer, message::disconnect());
        self.inject(peer, message::disconnect());
        self.host.finish(peer, self.swarm.topic_id);
    }

    /// Requests the missing links, and restores the roles of the others, if either is due.
    fn maintain_links(&mut self, now: Instant) {
        let missing = self.missing();
        let Some(assignment) = &mut self.protocol.assignment else {
            return;
        };
        let is_quiet = assignment.restore_at.take_if(|at| *at <= now).is_some();
        if let Some((_, pause)) = assignment.retry.take_if(|(at, _)| *at <= now)
            && !missing.is_empty()
        {
            assignment.retry_after(Some(pause), now);
            missing
                .into_iter()
                .for_each(|peer| self.tell(peer, message::neighbour()));
        }
        let neighbours = &self.protocol.neighbours;
        if is_quiet
            && neighbours
                .iter()
                .any(|peer| self.role(peer) == Some(Role::Parent))
        {
            neighbours
                .clone()
                .into_iter()
                .for_each(|peer| self.restore(peer));
        }
    }

    /// Sends a message that the state machine did not ask for.
    fn tell(&mut self, peer: PublicKey, message: Option<Message>) {
        if let Some(framed) =
            message.and_then(|one| message::encode(&one, self.host.message_bytes()))
        {
            self.send(peer, framed);
        }
    }

    /// Feeds the state machine a message that the peer did not send.
    fn inject(&mut self, peer: PublicKey, message: Option<Message>) {
        if let Some(message) = message {
            self.handle(InEvent::RecvMessage(peer, message));
        }
    }

    /// Asks one more known peer with a free slot to become a neighbour, if there are few. A member with only two
    /// neighbours is too often cut off by slow ones.
    fn add_neighbour(&mut self) {
        let count = self.protocol.neighbours.len();
        if count > self.protocol.peak_neighbours {
            self.protocol.peak_neighbours = count;
            if FEW_NEIGHBOURS.contains(&count) {
                self.ask_known_peer();
            }
        }
    }

    /// Asks one of the known peers to become a neighbour.
    fn ask_known_peer(&mut self) {
        self.inject(self.host.node_id(), message::empty_peer_list());
    }

    /// Asks a peer to let this node into the swarm.
    pub fn join(&mut self, peer: PublicKey) {
        self.handle(InEvent::Command(Command::Join(vec![peer])));
    }

    /// Handles the end of the last connection to a peer, or a failed dial. HyParView replaces a lost neighbour and a
    /// peer that times out, but not one that refuses immediately.
    pub fn on_disconnected(&mut self, peer: PublicKey) {
        let alone = self.protocol.neighbours.is_empty();
        self.handle(InEvent::PeerDisconnected(peer));
        if alone {
            self.ask_known_peer();
        }
    }

    /// Sends a batch, a head or a chunk to the whole swarm.
    pub fn broadcast(&mut self, content: Bytes) {
        self.protocol.recent.push(&content, Instant::now());
        self.handle(InEvent::Command(Command::Broadcast(content, Scope::Swarm)));
    }

    /// Notifies the neighbours that this node is leaving, and drops the state machine.
    pub fn quit(&mut self) {
        self.handle(InEvent::Command(Command::Quit));
        self.unassign();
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
                OutEvent::DisconnectPeer(peer) => self.host.finish(peer, self.swarm.topic_id),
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
        let is_wanted = self.protocol.neighbours.contains(&peer) || self.role(&peer).is_some();
        let protocol = &mut *self.protocol;
        if message.kind.is_broadcast() && !protocol.neighbours.contains(&peer) {
            return;
        }
        match message.kind {
            Kind::PeerList | Kind::Membership if protocol.assignment.is_some() => return,
            Kind::Join if protocol.assignment.is_some() && !is_wanted => return,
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
                if let Some(assignment) = &mut protocol.assignment {
                    assignment.retry_after(None, now);
                }
                self.host.traffic().gossip_neighbours_down.inc();
            }
            Event::Received(payload) => {
                let from = payload.delivered_from;
                protocol.recent.push(&payload.content, now);
                if let Some(assignment) = &mut protocol.assignment {
                    assignment.restore_at = Some(now + RESTORE_DELAY);
                }
                protocol.busy = true;
                let (bytes, elapsed) = (payload.content.len(), now - self.swarm.began);
                protocol.tree.received(from, bytes, elapsed);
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
        } else {
            match delay {
                SHUFFLE_INTERVAL => self.protocol.shuffle = Some(timer.clone()),
                EVICTION_INTERVAL => self.protocol.eviction = Some(timer.clone()),
                _ => {}
            }
            self.protocol.timers.insert(now + delay, timer);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let graft = self.protocol.tree.next_due(self.host.round_trip());
        let graft = graft.map(|due| self.swarm.began + due);
        let timer = self.protocol.timers.first().copied();
        let links = self
            .protocol
            .assignment
            .as_ref()
            .and_then(Assignment::next_due);
        graft.into_iter().chain(timer).chain(links).min()
    }

    /// Fires the timers that are due. Returns when the next one is due.
    fn fire(&mut self) -> Option<Instant> {
        let now = Instant::now();
        while let Some((_, timer)) = self.protocol.timers.pop_before(now) {
            let shuffle = self.protocol.shuffle.as_ref() == Some(&timer);
            if shuffle {
                self.protocol.peer_lists = 0;
            }
            if self.protocol.eviction.as_ref() == Some(&timer) && !self.protocol.recent.trim(now) {
                self.schedule(EVICTION_INTERVAL, timer, now);
            } else if shuffle && !std::mem::take(&mut self.protocol.busy) {
                self.schedule(SHUFFLE_INTERVAL, timer, now);
            } else {
                self.handle(InEvent::TimerExpired(timer));
            }
        }
        self.maintain_links(now);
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
