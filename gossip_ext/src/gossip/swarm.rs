//! One topic's swarm: what its tasks and Python share. What Python asks of it is in python/swarm.rs, what is sent in broadcast.rs,
//! what comes in receive.rs; it decides nothing about order, holes or who should be in it.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use iroh::PublicKey;
use iroh_gossip::proto::TopicId;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::gossip::lock;
use crate::gossip::protocol::Protocol;
use crate::gossip::repair_cache::Kept;
use crate::net::core::Core;
use crate::runtime::counters::Totals;
use crate::runtime::executor::{self, Writer};
use crate::runtime::inbox::{FRAME_COST, InboxShare, Item, SwarmInbox, Telling, Told};
use crate::wire::batch;
use crate::wire::chunk::Reassembly;
use crate::wire::event;
use crate::wire::verify;

/// What publish may have queued beyond what is queued for the neighbours: some ms of a flood. A queue with
/// nothing in it takes any single publish.
const QUEUE_BYTES: usize = 1024 * 1024;

/// The same in events.
const QUEUE_EVENTS: usize = 4096;

/// Payloads that wait to be checked, fewer when they are so large that they would hold more than inbox_bytes. Beyond it the
/// oldest are dropped, and Python is told.
const RECEIVED: std::ops::RangeInclusive<usize> = 384..=1280;

/// Who may say what in a swarm.
#[derive(Debug)]
pub struct Rules {
    /// Who may sign for others.
    pub hubs: HashSet<PublicKey>,
    /// Who may publish beside the hubs; `None`: every member.
    pub authors: Option<HashSet<PublicKey>>,
}

impl Rules {
    /// Whether this signer may speak for this author.
    pub fn allow(&self, signer: &PublicKey, author: &PublicKey) -> bool {
        let signs = signer == author || self.hubs.contains(signer);
        let publishes = self
            .authors
            .as_ref()
            .is_none_or(|authors| authors.contains(author));
        signs && (publishes || self.hubs.contains(author))
    }
}

/// Something to broadcast.
#[derive(Debug)]
pub enum Outgoing {
    /// Consecutive events.
    Events {
        /// Whose.
        author: PublicKey,
        /// Of the sequence.
        epoch: u64,
        /// Of the first.
        first: u64,
        /// Whole messages.
        frames: VecDeque<Bytes>,
    },
    /// The newest number.
    Head {
        /// Whose.
        author: PublicKey,
        /// Of the sequence.
        epoch: u64,
        /// The number.
        seq: u64,
    },
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Outgoing>,
    /// Events that were queued and not yet broadcast, and their bytes.
    events: usize,
    bytes: usize,
    /// A publish was refused.
    refused: bool,
}

/// How far leaving has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub enum Phase {
    /// Joined.
    In,
    /// What is queued is being sent.
    Leaving,
    /// Out.
    Left,
}

/// The options with which a swarm is joined.
#[derive(Debug)]
pub struct SwarmOptions {
    /// The topic name.
    pub topic: String,
    /// The swarm's id in iroh-gossip.
    pub topic_id: TopicId,
    /// The signers and publishers that are allowed.
    pub rules: Rules,
    /// Bound of what is not drained.
    pub inbox_bytes: usize,
    /// Bound of the kept batches.
    pub keep_bytes: usize,
    /// What is wanted of events.
    pub events: Telling,
    /// Whether events that fit no batch are sent in chunks.
    pub chunks: bool,
}

/// The shared part of a swarm.
#[derive(Debug)]
pub struct Shared {
    /// Unique among the connections and swarms of its endpoint.
    pub id: u64,
    /// Its topic.
    pub topic: String,
    /// The topic's id in iroh-gossip.
    pub topic_id: TopicId,
    /// What a payload may hold.
    pub payload_bytes: usize,
    /// Payloads that may wait to be checked.
    pub max_received: usize,
    /// Whether events that fit no batch are sent in chunks.
    pub chunks: bool,
    /// When the swarm was joined.
    pub began: Instant,
    /// Signals a payload or a change of neighbours.
    pub arrived: Notify,
    /// Signals a timer that is due sooner than all others.
    pub timers_changed: Notify,
    /// Undrained bytes.
    pub inbox: Arc<SwarmInbox>,
    /// Totals.
    pub totals: Totals,
    phase: watch::Sender<Phase>,
    rules: RwLock<Rules>,
    protocol: Mutex<Protocol>,
    reassembly: Mutex<Reassembly>,
    kept: Mutex<Kept>,
    queue: Mutex<Queue>,
    dirty: AtomicBool,
    queued: Notify,
}

impl Shared {
    /// Before anything of it runs.
    pub fn new(id: u64, options: SwarmOptions, message_bytes: usize, protocol: Protocol) -> Self {
        let fit = options.inbox_bytes / message_bytes;
        Self {
            protocol: Mutex::new(protocol),
            id,
            inbox: Arc::new(SwarmInbox {
                id,
                topic: options.topic.clone(),
                events: options.events,
                share: InboxShare::new(options.inbox_bytes),
                lag_pending: AtomicBool::new(false),
            }),
            topic: options.topic,
            topic_id: options.topic_id,
            payload_bytes: batch::usable(message_bytes),
            max_received: fit.clamp(*RECEIVED.start(), *RECEIVED.end()),
            chunks: options.chunks,
            began: Instant::now(),
            arrived: Notify::new(),
            timers_changed: Notify::new(),
            totals: Totals::default(),
            phase: watch::Sender::new(Phase::In),
            rules: RwLock::new(options.rules),
            reassembly: Mutex::default(),
            kept: Mutex::new(Kept::new(options.keep_bytes)),
            queue: Mutex::default(),
            dirty: AtomicBool::new(false),
            queued: Notify::new(),
        }
    }

    /// From now on these may say what.
    pub fn allow(&self, rules: Rules) {
        *self.rules.write().unwrap_or_else(PoisonError::into_inner) = rules;
    }

    /// Events that were queued and not yet taken.
    pub fn queued_events(&self) -> usize {
        lock(&self.queue).events
    }

    /// Who may say what.
    pub fn rules(&self) -> RwLockReadGuard<'_, Rules> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The kept batches.
    pub fn kept(&self) -> MutexGuard<'_, Kept> {
        lock(&self.kept)
    }

    /// The state of iroh-gossip's protocol.
    pub fn protocol(&self) -> MutexGuard<'_, Protocol> {
        lock(&self.protocol)
    }

    /// The large events that are not whole yet.
    pub fn reassembly(&self) -> MutexGuard<'_, Reassembly> {
        lock(&self.reassembly)
    }

    /// How far leaving has come.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Returns when leaving has come that far.
    pub async fn reached(&self, phase: Phase) {
        // It fails only when the sender is gone, and that is in here.
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Returns when it is left.
    pub async fn left(&self) {
        self.reached(Phase::Left).await;
    }

    fn advance(&self, phase: Phase) -> bool {
        self.phase.send_if_modified(|now| {
            let later = *now < phase;
            if later {
                *now = phase;
            }
            later
        })
    }

    /// Begins to leave, the first time.
    pub fn leave(&self) {
        self.advance(Phase::Leaving);
    }

    /// What was queued is sent, or it is too late for it.
    pub fn set_left(&self) {
        self.advance(Phase::Left);
    }

    /// The next thing to broadcast.
    pub fn take(&self) -> Option<Outgoing> {
        lock(&self.queue).waiting.pop_front()
    }

    /// Returns when there may be something to broadcast.
    pub async fn work(&self) {
        self.queued.notified().await;
    }

    /// That much was broadcast. True when a publish that was refused may try again.
    pub fn taken(&self, events: usize, bytes: usize) -> bool {
        let mut queue = lock(&self.queue);
        queue.events -= events;
        queue.bytes -= bytes;
        // Half, so that a program that publishes one by one is not told of every single place.
        let room = queue.events <= QUEUE_EVENTS / 2 && queue.bytes <= QUEUE_BYTES / 2;
        room && std::mem::take(&mut queue.refused)
    }

    /// Queues events. False when there is no room.
    pub fn push(
        self: &Arc<Self>,
        author: PublicKey,
        epoch: u64,
        first: u64,
        frames: VecDeque<Bytes>,
    ) -> bool {
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        let mut queue = lock(&self.queue);
        let full = queue.events + frames.len() > QUEUE_EVENTS || queue.bytes + bytes > QUEUE_BYTES;
        if full && queue.events > 0 {
            queue.refused = true;
            self.totals.publish_full.inc();
            return false;
        }
        queue.events += frames.len();
        queue.bytes += bytes;
        match queue.waiting.back_mut() {
            Some(Outgoing::Events {
                author: whose,
                epoch: of,
                first: from,
                frames: here,
            }) if *whose == author && *of == epoch && *from + here.len() as u64 == first => {
                here.extend(frames);
            }
            _ => queue.waiting.push_back(Outgoing::Events {
                author,
                epoch,
                first,
                frames,
            }),
        }
        drop(queue);
        executor::kick(self);
        true
    }

    /// Queues the newest number.
    pub fn push_head(self: &Arc<Self>, author: PublicKey, epoch: u64, seq: u64) {
        let mut queue = lock(&self.queue);
        // A head that still waits says less than this one. So heads cannot fill the queue either.
        queue.waiting.retain(|waiting| {
            !matches!(waiting, Outgoing::Head { author: whose, epoch: of, .. } if *whose == author && *of == epoch)
        });
        queue
            .waiting
            .push_back(Outgoing::Head { author, epoch, seq });
        drop(queue);
        executor::kick(self);
    }

    /// Whether LAGGED must be put in the inbox: it is not there yet.
    pub fn lag(&self) -> bool {
        self.totals.lagged.inc();
        !self.inbox.lag_pending.swap(true, Ordering::AcqRel)
    }

    /// Of an event, here and when Python has it.
    fn cost(&self, seq: u64, item: &verify::Item) -> usize {
        let comes_back = match item.parts() {
            Some(_) if self.inbox.events == Telling::Frames => event::left_out(&self.topic, seq),
            _ => 0,
        };
        item.bytes() + comes_back + FRAME_COST
    }

    /// Puts something into the inbox.
    pub fn tell(&self, core: &Core, told: Told) {
        let frames = match &told {
            Told::Batch(opened) => (opened.header.first..)
                .zip(&opened.items)
                .map(|(seq, item)| self.cost(seq, item))
                .sum(),
            _ => 0,
        };
        let cost = frames + FRAME_COST;
        self.inbox.share.add(cost);
        core.inbox.push(Item::Swarm {
            swarm: self.inbox.clone(),
            told,
            cost,
        });
    }
}

impl Writer for Shared {
    fn mark_dirty(&self) -> bool {
        !self.dirty.swap(true, Ordering::AcqRel)
    }

    fn wake_writer(&self) {
        self.dirty.store(false, Ordering::Release);
        self.queued.notify_one();
    }
}
