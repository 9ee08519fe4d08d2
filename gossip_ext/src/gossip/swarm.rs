//! The state of one topic's swarm, shared by its tasks and its Python object. Ordering, gap repair and the choice of
//! members are left to Python.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use iroh::PublicKey;
use iroh_gossip::proto::TopicId;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::gossip::protocol::Protocol;
use crate::gossip::repair_cache::RepairCache;
use crate::net::core::Core;
use crate::runtime::counters::SwarmCounters;
use crate::runtime::inbox::{EventFormat, FRAME_COST, InboxShare, Item, SwarmInbox, SwarmItem};
use crate::runtime::lock;
use crate::runtime::writers::{self, Writer};
use crate::wire::batch;
use crate::wire::chunk::Reassembly;
use crate::wire::event;
use crate::wire::verify;

/// The capacity of the publish queue in bytes, in addition to the neighbours' queues: a few milliseconds of a flood. An
/// empty queue accepts a publish of any size.
const MAX_QUEUE_BYTES: usize = 1024 * 1024;

/// The capacity of the publish queue in events.
const MAX_QUEUE_EVENTS: usize = 4096;

/// The range of the limit on payloads that wait to be verified. Within it, the limit is the number of messages that fit
/// `inbox_bytes`. Beyond the limit, the oldest are dropped and counted as `lagged`.
const MAX_RECEIVED_RANGE: std::ops::RangeInclusive<usize> = 384..=1280;

/// The NodeIds that may sign and publish in a swarm.
#[derive(Debug)]
pub struct Rules {
    /// The hubs, which may sign on behalf of other publishers.
    pub hubs: HashSet<PublicKey>,
    /// The NodeIds that may publish in addition to the hubs; `None` allows every member.
    pub publishers: Option<HashSet<PublicKey>>,
}

impl Rules {
    /// Returns whether this signer may sign events of this publisher, and the publisher may publish.
    pub fn allow(&self, signer: &PublicKey, publisher: &PublicKey) -> bool {
        let signs = signer == publisher || self.hubs.contains(signer);
        let publishes = self
            .publishers
            .as_ref()
            .is_none_or(|publishers| publishers.contains(publisher));
        signs && (publishes || self.hubs.contains(publisher))
    }
}

/// An entry of the publish queue.
#[derive(Debug)]
pub enum Outgoing {
    /// Consecutive events.
    Events {
        /// The publisher's NodeId.
        publisher: PublicKey,
        /// The publisher's epoch.
        epoch: u64,
        /// The sequence number of the first event.
        first: u64,
        /// The events as whole JSON messages.
        frames: VecDeque<Bytes>,
    },
    /// A publisher's latest sequence number.
    Head {
        /// The publisher's NodeId.
        publisher: PublicKey,
        /// The publisher's epoch.
        epoch: u64,
        /// The latest sequence number.
        seq: u64,
    },
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Outgoing>,
    /// Events that were queued and not yet broadcast, and their bytes.
    events: usize,
    bytes: usize,
    /// Whether a publish was refused since capacity was last reported.
    refused: bool,
}

/// The state of this endpoint's membership of a swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub enum Phase {
    /// The swarm is joined.
    Joined,
    /// The swarm is being left, and its queue is still being sent.
    Leaving,
    /// The swarm has been left.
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
    /// The limit on received bytes that Python has not drained.
    pub inbox_bytes: usize,
    /// The size of the repair cache in bytes.
    pub keep_bytes: usize,
    /// The form in which Python receives events.
    pub events: EventFormat,
}

/// The state of one swarm.
#[derive(Debug)]
pub struct SwarmState {
    /// The swarm's id in inbox items, unique among the connections and swarms of its endpoint.
    pub id: u64,
    /// The topic name.
    pub topic: String,
    /// The topic's id in iroh-gossip.
    pub topic_id: TopicId,
    /// The size limit of a gossip payload.
    pub payload_bytes: usize,
    /// The most payloads that may wait to be verified.
    pub max_received: usize,
    /// When the swarm was joined.
    pub began: Instant,
    /// Signals a payload or a change of neighbours.
    pub arrived: Notify,
    /// Signals a timer that is due sooner than all others.
    pub timers_changed: Notify,
    /// The swarm's share of the inbox, and what is needed to convert its items.
    pub inbox: Arc<SwarmInbox>,
    /// The swarm's counters.
    pub totals: SwarmCounters,
    phase: watch::Sender<Phase>,
    rules: RwLock<Rules>,
    protocol: Mutex<Protocol>,
    reassembly: Mutex<Reassembly>,
    repair_cache: Mutex<RepairCache>,
    queue: Mutex<Queue>,
    dirty: AtomicBool,
    queued: Notify,
}

impl SwarmState {
    /// Creates the state of a swarm whose tasks have not started yet.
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
            }),
            topic: options.topic,
            topic_id: options.topic_id,
            payload_bytes: batch::max_payload_bytes(message_bytes),
            max_received: fit.clamp(*MAX_RECEIVED_RANGE.start(), *MAX_RECEIVED_RANGE.end()),
            began: Instant::now(),
            arrived: Notify::new(),
            timers_changed: Notify::new(),
            totals: SwarmCounters::default(),
            phase: watch::Sender::new(Phase::Joined),
            rules: RwLock::new(options.rules),
            reassembly: Mutex::default(),
            repair_cache: Mutex::new(RepairCache::new(options.keep_bytes)),
            queue: Mutex::default(),
            dirty: AtomicBool::new(false),
            queued: Notify::new(),
        }
    }

    /// Replaces the allowed signers and publishers.
    pub fn allow(&self, rules: Rules) {
        *self.rules.write().unwrap_or_else(PoisonError::into_inner) = rules;
    }

    /// Returns the number of events that are queued and not yet broadcast.
    pub fn queued_events(&self) -> usize {
        lock(&self.queue).events
    }

    /// Returns the allowed signers and publishers.
    pub fn rules(&self) -> RwLockReadGuard<'_, Rules> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the repair cache.
    pub fn repair_cache(&self) -> MutexGuard<'_, RepairCache> {
        lock(&self.repair_cache)
    }

    /// Locks the state of iroh-gossip's protocol.
    pub fn protocol(&self) -> MutexGuard<'_, Protocol> {
        lock(&self.protocol)
    }

    /// Locks the large events that are still incomplete.
    pub fn reassembly(&self) -> MutexGuard<'_, Reassembly> {
        lock(&self.reassembly)
    }

    /// Returns the state of the membership.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Waits until the membership has reached or passed this phase.
    pub async fn wait_for_phase(&self, phase: Phase) {
        // This fails only if the sender was dropped, and `self` owns the sender.
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Waits until the swarm has been left.
    pub async fn wait_until_left(&self) {
        self.wait_for_phase(Phase::Left).await;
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

    /// Begins leaving the swarm. A second call does nothing.
    pub fn leave(&self) {
        self.advance(Phase::Leaving);
    }

    /// Marks the swarm as left, after its queue was sent or that timed out.
    pub fn set_left(&self) {
        self.advance(Phase::Left);
    }

    /// Removes and returns the next entry of the publish queue.
    pub fn take(&self) -> Option<Outgoing> {
        lock(&self.queue).waiting.pop_front()
    }

    /// Waits until the publish queue may have entries.
    pub async fn wait_for_outgoing(&self) {
        self.queued.notified().await;
    }

    /// Releases the queue capacity of events that were broadcast. Returns true if a refused publish should now be
    /// retried.
    pub fn release_queued(&self, events: usize, bytes: usize) -> bool {
        let mut queue = lock(&self.queue);
        queue.events -= events;
        queue.bytes -= bytes;
        // Wait for half the capacity, so that a program that publishes singly is not notified of every free slot.
        let has_capacity =
            queue.events <= MAX_QUEUE_EVENTS / 2 && queue.bytes <= MAX_QUEUE_BYTES / 2;
        has_capacity && std::mem::take(&mut queue.refused)
    }

    /// Queues events for broadcast. Returns false if the queue is full.
    pub fn push(
        self: &Arc<Self>,
        publisher: PublicKey,
        epoch: u64,
        first: u64,
        frames: VecDeque<Bytes>,
    ) -> bool {
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        let mut queue = lock(&self.queue);
        let full =
            queue.events + frames.len() > MAX_QUEUE_EVENTS || queue.bytes + bytes > MAX_QUEUE_BYTES;
        if full && queue.events > 0 {
            queue.refused = true;
            self.totals.publish_full.inc();
            return false;
        }
        queue.events += frames.len();
        queue.bytes += bytes;
        match queue.waiting.back_mut() {
            Some(Outgoing::Events {
                publisher: queued_publisher,
                epoch: queued_epoch,
                first: from,
                frames: queued_frames,
            }) if *queued_publisher == publisher
                && *queued_epoch == epoch
                && *from + queued_frames.len() as u64 == first =>
            {
                queued_frames.extend(frames);
            }
            _ => queue.waiting.push_back(Outgoing::Events {
                publisher,
                epoch,
                first,
                frames,
            }),
        }
        drop(queue);
        writers::schedule(self);
        true
    }

    /// Queues a head with a publisher's latest sequence number.
    pub fn push_head(self: &Arc<Self>, publisher: PublicKey, epoch: u64, seq: u64) {
        let mut queue = lock(&self.queue);
        // This head supersedes a waiting one of the same sequence. That also keeps heads from filling the queue.
        queue.waiting.retain(|waiting| {
            !matches!(waiting, Outgoing::Head { publisher: queued_publisher, epoch: queued_epoch, .. } if *queued_publisher == publisher && *queued_epoch == epoch)
        });
        queue.waiting.push_back(Outgoing::Head {
            publisher,
            epoch,
            seq,
        });
        drop(queue);
        writers::schedule(self);
    }

    /// Returns the memory to charge for an event, including its expansion when Python receives it.
    fn cost(&self, seq: u64, item: &verify::Item) -> usize {
        let restored = match item.parts() {
            Some(_) if self.inbox.events == EventFormat::Frames => {
                event::omitted_bytes(&self.topic, seq)
            }
            _ => 0,
        };
        item.bytes() + restored + FRAME_COST
    }

    /// Puts an item into the endpoint's inbox, and charges it to this swarm's share.
    pub fn push_to_inbox(&self, core: &Core, item: SwarmItem) {
        let frames = match &item {
            SwarmItem::Batch(opened) => (opened.header.first..)
                .zip(&opened.items)
                .map(|(seq, item)| self.cost(seq, item))
                .sum(),
            _ => 0,
        };
        let cost = frames + FRAME_COST;
        self.inbox.share.add(cost);
        core.inbox.push(Item::Swarm {
            swarm: self.inbox.clone(),
            item,
            cost,
        });
    }
}

impl Writer for SwarmState {
    fn mark_dirty(&self) -> bool {
        !self.dirty.swap(true, Ordering::AcqRel)
    }

    fn wake_writer(&self) {
        self.dirty.store(false, Ordering::Release);
        self.queued.notify_one();
    }
}
