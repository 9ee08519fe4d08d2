//! Runs iroh-gossip's protocol (HyParView and Plumtree) for one swarm: feeds its state machine, and carries out what that
//! asks for. Nothing here waits, so no peer can hold up another. Connections are in link.rs; wire/tree.rs decides when
//! the broadcast tree changes.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use iroh_gossip::proto::topic::{InEvent, OutEvent, State, Timer};
use iroh_gossip::proto::util::TimerMap;
use iroh_gossip::proto::{Command, Config, Event, HyparviewConfig, PlumtreeConfig, Scope};
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::gossip::message::{self, Framed, Kind, Message};
use crate::gossip::overlay::Gossip;
use crate::gossip::swarm::Shared;
use crate::wire::tree::Tree;

/// How long a payload is held to answer grafts, 30 s by default: at 50,000 events/s of 256 B that would be 170 MB a swarm.
/// Older gaps are repaired by stream.
const KEEP_PAYLOADS: Duration = Duration::from_secs(5);

/// How long the id of a payload is remembered, 90 s by default. It must outlive caches and the queues of slow members:
/// with 15 s and a machine five times overloaded, messages came round again. At the rate above it is 10 MB.
const KEEP_IDS: Duration = Duration::from_secs(60);

/// How often payloads and ids are cleaned.
const EVICT: Duration = Duration::from_millis(500);

/// How long announcements are gathered into one packet, 5 ms by default. With that a member of 50 sent four packets a
/// delivery.
const ANNOUNCE: Duration = Duration::from_millis(50);

/// The delays of the timers for a first and a further graft. They only identify those timers, whose types are private:
/// [`Tree`] decides when they are due.
const FIRST_GRAFT: Duration = Duration::from_nanos(1);
const NEXT_GRAFT: Duration = Duration::from_nanos(2);

/// How often members exchange lists of peers. It costs a new connection, so an idle swarm leaves it out.
const SHUFFLE: Duration = Duration::from_secs(60);

/// A peer that does not answer within 500 ms (the default) is taken for dead; a first dial needs longer.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(2);

/// Neighbours that a newcomer asks for. They make room for it. Further ones, up to the second number, do not.
const FIRST_NEIGHBOURS: usize = 2;
const ENOUGH_NEIGHBOURS: usize = 4;

/// A peer's NodeId and about 20 addresses in a list of peers. Small messages take short lists.
const PEER_BYTES: usize = 480;

/// Neighbours of a hub that feeds a swarm; any other member has five. Each costs the hub's uplink a copy of everything.
const HUB_NEIGHBOURS: usize = 3;

/// Hops that another parent must save for a member to change to it, where all messages start at the hub. With the default
/// of 7 a tree that grew as members joined stayed deep, and a burst to 100 members took up to twice as long. With several
/// origins a low value would change the tree for each of them in turn.
const SHORTCUT_HOPS: u16 = 2;

fn config(message_bytes: usize, is_hub: bool, hub_fed: bool) -> Config {
    // This node, 3 of the active view and 4 of the passive, when they fit.
    let listed = (message_bytes / PEER_BYTES).saturating_sub(1);
    let defaults = HyparviewConfig::default();
    let active = defaults.shuffle_active_view_count.min(listed);
    Config {
        membership: HyparviewConfig {
            active_view_capacity: match is_hub && hub_fed {
                true => HUB_NEIGHBOURS,
                false => defaults.active_view_capacity,
            },
            neighbor_request_timeout: NEIGHBOUR_TIMEOUT,
            shuffle_interval: SHUFFLE,
            shuffle_active_view_count: active,
            shuffle_passive_view_count: defaults.shuffle_passive_view_count.min(listed - active),
            ..defaults
        },
        broadcast: PlumtreeConfig {
            message_cache_retention: KEEP_PAYLOADS,
            message_id_retention: KEEP_IDS,
            cache_evict_interval: EVICT,
            dispatch_timeout: ANNOUNCE,
            optimization_threshold: match hub_fed {
                true => SHORTCUT_HOPS.into(),
                false => PlumtreeConfig::default().optimization_threshold,
            },
            graft_timeout_1: FIRST_GRAFT,
            graft_timeout_2: NEXT_GRAFT,
        },
        max_message_size: message_bytes,
    }
}

/// A payload that arrived for the first time.
#[derive(Debug)]
pub struct Payload {
    /// A batch, a head or a chunk, unchecked.
    pub content: Bytes,
    /// The neighbour that sent it, if that neighbour is its origin.
    pub origin: Option<PublicKey>,
}

/// Which changes of the tree the state machine has asked for in one step.
#[derive(Debug, Default)]
pub struct Asked {
    graft: bool,
    prune: bool,
}

/// The protocol state of one swarm.
#[derive(Debug)]
pub struct Protocol {
    /// `None` after the swarm was left.
    state: Option<State<PublicKey, StdRng>>,
    timers: TimerMap<Timer<PublicKey>>,
    tree: Tree<PublicKey, Timer<PublicKey>>,
    /// When [`run_timers`] wakes next.
    alarm: Option<Instant>,
    /// The timer that starts a shuffle.
    shuffle: Option<Timer<PublicKey>>,
    /// Whether a payload has passed since the last shuffle.
    busy: bool,
    /// The most neighbours that there have been.
    most_neighbours: usize,
    /// The neighbours.
    pub neighbours: BTreeSet<PublicKey>,
    /// Payloads that receive.rs has not taken yet.
    pub received: VecDeque<Payload>,
    /// Whether payloads were dropped from `received`.
    pub overrun: bool,
}

impl Protocol {
    /// The state before any peer is known.
    pub fn new(gossip: &Gossip, is_hub: bool, hub_fed: bool) -> Self {
        let (me, config) = (
            gossip.secret.public(),
            config(gossip.message_bytes, is_hub, hub_fed),
        );
        let address = Some(gossip.own_address());
        Self {
            state: Some(State::with_rng(me, address, config, rand::make_rng())),
            timers: TimerMap::new(),
            tree: Tree::default(),
            alarm: None,
            shuffle: None,
            busy: false,
            most_neighbours: 0,
            neighbours: BTreeSet::new(),
            received: VecDeque::new(),
            overrun: false,
        }
    }
}

/// The protocol of one swarm, locked for one step.
pub struct Node<'a> {
    /// The endpoint's gossip.
    pub gossip: &'a Arc<Gossip>,
    /// The swarm.
    pub swarm: &'a Shared,
    /// Its state.
    pub protocol: MutexGuard<'a, Protocol>,
}

impl Node<'_> {
    /// Handles a message of a peer.
    pub fn receive(&mut self, peer: PublicKey, kind: Kind, message: Message) {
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
        let asked = self.handle(InEvent::RecvMessage(peer, message));
        if stranger {
            self.add_neighbour();
        } else if asked.prune
            && self.protocol.tree.wants_messages(&peer)
            && let Some(graft) = message::graft()
        {
            // Plumtree has stopped sending to the peer as well. This undoes that.
            self.handle(InEvent::RecvMessage(peer, graft));
        }
    }

    /// Asks one more known peer to be a neighbour if there are few, and if it has room. A member with two neighbours is
    /// too often cut off by slow ones.
    fn add_neighbour(&mut self) {
        let count = self.protocol.neighbours.len();
        if count > self.protocol.most_neighbours {
            self.protocol.most_neighbours = count;
            if (FIRST_NEIGHBOURS..ENOUGH_NEIGHBOURS).contains(&count) {
                self.ask_one_of(&[]);
            }
        }
    }

    /// Remembers some peers, and asks one of all that are known to be a neighbour.
    fn ask_one_of(&mut self, peers: &[PublicKey]) {
        if let Some(list) = message::peer_list(peers) {
            self.handle(InEvent::RecvMessage(self.gossip.secret.public(), list));
        }
    }

    /// Asks a peer to let this node into the swarm.
    pub fn join(&mut self, peer: PublicKey) {
        self.handle(InEvent::Command(Command::Join(vec![peer])));
    }

    /// Enters the swarm by asking some of these peers to be neighbours; the others replace those that fail. A join would
    /// bring five neighbours, each of which drops another: when 100 spokes joined at once, each made ten connections.
    pub fn approach(&mut self, candidates: &[PublicKey]) {
        for _ in 0..FIRST_NEIGHBOURS.min(candidates.len()) {
            self.ask_one_of(candidates);
        }
    }

    /// Handles the end of the last connection to a peer, or a dial that failed. HyParView replaces a neighbour and a peer
    /// that does not answer in time, but not one that refuses at once.
    pub fn disconnected(&mut self, peer: PublicKey) {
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

    /// Sends a chunk to the whole swarm, as if this node only forwarded it. Released versions know no chunks: they forward
    /// them like anything else, but disconnect a neighbour that is their origin.
    pub fn broadcast_chunk(&mut self, content: &Bytes) {
        if let Some(message) = message::from_origin(content) {
            self.handle(InEvent::RecvMessage(self.gossip.secret.public(), message));
        }
    }

    /// Tells the neighbours that this node leaves, and drops the state.
    pub fn quit(&mut self) {
        self.handle(InEvent::Command(Command::Quit));
        self.protocol.state = None;
        self.protocol.neighbours.clear();
    }

    /// Feeds the state machine, and carries out what it asks for.
    pub fn handle(&mut self, event: InEvent<PublicKey>) -> Asked {
        let now = Instant::now();
        let Some(state) = &mut self.protocol.state else {
            return Asked::default();
        };
        let effects: Vec<_> = state.handle(event, now).collect();
        let mut asked = Asked::default();
        // A payload goes to several neighbours, which share one buffer.
        let mut last: Option<(Message, Option<Framed>)> = None;
        for effect in effects {
            match effect {
                OutEvent::SendMessage(peer, message) => {
                    let framed = match last.take() {
                        Some((same, framed)) if same == message => framed,
                        _ => message::encode(&message, self.gossip.message_bytes),
                    };
                    if let Some(framed) = &framed {
                        asked.graft |= framed.kind == Kind::Graft;
                        asked.prune |= framed.kind == Kind::Prune;
                        self.send(peer, framed.clone());
                    }
                    last = Some((message, framed));
                }
                OutEvent::EmitEvent(event) => self.emit(event, now),
                OutEvent::ScheduleTimer(delay, timer) => self.schedule(delay, timer, now),
                OutEvent::PeerData(peer, data) => self.gossip.learn_from_swarm(peer, &data),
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
        asked
    }

    fn send(&mut self, peer: PublicKey, message: Framed) {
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
        match self.gossip.send(peer, self.swarm.topic_id, message) {
            true => self.swarm.totals.sent_bytes.add(bytes),
            false => self.swarm.totals.unsent.inc(),
        }
    }

    fn emit(&mut self, event: Event<PublicKey>, now: Instant) {
        let protocol = &mut *self.protocol;
        match event {
            Event::NeighborUp(peer) => {
                protocol.neighbours.insert(peer);
                self.gossip.traffic.gossip_neighbours_up.inc();
            }
            Event::NeighborDown(peer) => {
                protocol.neighbours.remove(&peer);
                protocol.tree.unprune(&peer);
                self.gossip.traffic.gossip_neighbours_down.inc();
            }
            Event::Received(payload) => {
                let from = payload.delivered_from;
                if from == self.gossip.secret.public() {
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
        if delay == FIRST_GRAFT || delay == NEXT_GRAFT {
            let now = now - self.swarm.began;
            self.protocol.tree.hold(timer, delay == NEXT_GRAFT, now);
        } else if delay == SHUFFLE {
            self.protocol.timers.insert(now + delay, timer.clone());
            self.protocol.shuffle = Some(timer);
        } else {
            self.protocol.timers.insert(now + delay, timer);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let graft = self.protocol.tree.next_due(self.gossip.round_trip());
        let graft = graft.map(|due| self.swarm.began + due);
        let timer = self.protocol.timers.first().copied();
        graft.into_iter().chain(timer).min()
    }

    /// Fires the timers that are due. Returns when the next one is.
    fn fire(&mut self) -> Option<Instant> {
        let now = Instant::now();
        while let Some((_, timer)) = self.protocol.timers.pop_before(now) {
            let shuffle = self.protocol.shuffle.as_ref() == Some(&timer);
            if shuffle && !std::mem::take(&mut self.protocol.busy) {
                self.schedule(SHUFFLE, timer, now);
            } else {
                self.handle(InEvent::TimerExpired(timer));
            }
        }
        let (round_trip, elapsed) = (self.gossip.round_trip(), now - self.swarm.began);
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

/// Fires the timers of a swarm, for ever.
pub async fn run_timers(gossip: &Arc<Gossip>, swarm: &Shared) {
    loop {
        let due = swarm.node(gossip).fire();
        let changed = swarm.timers_changed.notified();
        match due {
            Some(due) => drop(tokio::time::timeout_at(due, changed).await),
            None => changed.await,
        }
    }
}
