//! The inbox: one ordered queue per endpoint of everything that has arrived and that Python has not drained yet. One
//! wake-up covers all queued items.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use iroh::PublicKey;
use tokio::sync::Notify;

use crate::runtime::counters::Counters;
use crate::runtime::error::Result;
use crate::runtime::executor;
use crate::runtime::lock;
use crate::runtime::pipe::{Fileno, WakePipe};
use crate::wire::close::CloseInfo;
use crate::wire::verify::Opened;

/// Approximate limit on the bytes that one drain returns. That is 1 to 2 ms of Python work, so timers and other
/// callbacks still run on time in a process with many endpoints.
const MAX_DRAIN_BYTES: usize = 256 * 1024;

/// Memory charged for an undrained frame in addition to its payload: the slice here, and the bytes object after the
/// drain. Without it, a peer that sends one-byte frames could hold 60 times the limit.
pub const FRAME_COST: usize = 64;

/// With this many undrained items, new connections and datagrams are refused. Python is far behind, and a peer that
/// connects and disconnects in a loop must not fill memory with `OPENED` and `CLOSED` items.
const MAX_PENDING_ITEMS: usize = 65_536;

/// Accounts for the undrained bytes of one connection or swarm, and pauses its reader at a limit.
#[derive(Debug)]
pub struct InboxShare {
    bytes: AtomicUsize,
    limit: usize,
    capacity_freed: Notify,
    /// The number of the connection's latest `FRAMES` item plus one, or 0. Only accessed under the inbox's lock.
    item: AtomicU64,
}

impl InboxShare {
    /// Creates an empty share with a limit in bytes.
    pub fn new(limit: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            limit,
            capacity_freed: Notify::new(),
            item: AtomicU64::new(0),
        }
    }

    /// Returns the undrained bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// Charges bytes that were added to the inbox.
    pub fn add(&self, cost: usize) {
        self.bytes.fetch_add(cost, Ordering::AcqRel);
    }

    /// Releases drained bytes. The reader resumes at half the limit; at the limit itself it would wake for every frame.
    pub fn release(&self, cost: usize) {
        let before = self.bytes.fetch_sub(cost, Ordering::AcqRel);
        let threshold = self.limit / 2;
        if before > threshold && before - cost <= threshold {
            self.capacity_freed.notify_one();
        }
    }

    /// Returns the bytes that remain below the limit.
    pub fn remaining(&self) -> usize {
        self.limit.saturating_sub(self.bytes())
    }

    /// Returns whether the limit is reached, so that the reader must pause.
    pub fn is_full(&self) -> bool {
        self.bytes() >= self.limit
    }

    /// Waits until at most half the limit is in use.
    pub async fn wait_for_capacity(&self) {
        while self.bytes() > self.limit / 2 {
            self.capacity_freed.notified().await;
        }
    }
}

/// The form in which Python receives the events of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventFormat {
    /// Whole JSON messages.
    Frames,
    /// Only the detail and the extra `meta` members of each event, if all events can be split that way.
    Parts,
    /// Only the number of events, if none of them is a reference.
    Count,
}

/// The part of a swarm that its inbox items refer to.
#[derive(Debug)]
pub struct SwarmInbox {
    /// The swarm's id.
    pub id: u64,
    /// The swarm's topic.
    pub topic: String,
    /// The form in which Python receives the swarm's events.
    pub events: EventFormat,
    /// The swarm's undrained bytes.
    pub share: InboxShare,
}

/// One entry of the inbox. It holds no connection, because that would keep the socket open after close until the next
/// drain.
#[derive(Debug)]
pub enum Item {
    /// A connection has become usable.
    Opened {
        /// The connection's id.
        conn: u64,
        /// The peer's NodeId.
        peer: PublicKey,
        /// Whether the peer dialled.
        incoming: bool,
        /// The dial's token, 0 for an incoming one.
        token: i64,
    },
    /// Payloads from one connection, in order.
    Frames {
        /// The connection's id.
        conn: u64,
        /// The connection's share of the inbox.
        share: Arc<InboxShare>,
        /// The payloads.
        frames: Vec<Bytes>,
        /// The bytes charged to the share for these payloads.
        cost: usize,
    },
    /// A connection ended.
    Closed {
        /// The connection's id.
        conn: u64,
        /// The close code, the reason, and which side closed.
        ended: CloseInfo,
    },
    /// A lane that refused a send has capacity again.
    Drained {
        /// The connection's id.
        conn: u64,
    },
    /// Something has happened on a hub link that was resting.
    Active {
        /// The connection's id.
        conn: u64,
        /// The packets that had arrived at the check before.
        packets: u64,
        /// The acknowledgements that had arrived then.
        acks: u64,
    },
    /// A dial failed.
    DialFailed {
        /// The dial's token.
        token: i64,
        /// `unreachable`, `refused` or `closed`.
        kind: &'static str,
        /// The peer's close code.
        code: Option<u64>,
        /// What is known about the cause.
        findings: Vec<Finding>,
    },
    /// One datagram.
    Datagram {
        /// The connection's id.
        conn: u64,
        /// The connection's share of the inbox.
        share: Arc<InboxShare>,
        /// The datagram's payload.
        payload: Bytes,
    },
    /// The endpoint has failed, for this reason.
    Failed(String),
    /// An item from a swarm.
    Swarm {
        /// The swarm that produced the item.
        swarm: Arc<SwarmInbox>,
        /// The item's content.
        item: SwarmItem,
        /// The bytes charged to the swarm's share for this item.
        cost: usize,
    },
}

/// One thing that is known about a dial: the name of a `Fact` in broker/protocol/dial_findings.py, the address or relay
/// that it is about, and its detail. Python decides from the fact, and writes the sentence.
pub type Finding = (&'static str, String, String);

/// The content of an inbox item from a swarm.
#[derive(Debug)]
pub enum SwarmItem {
    /// A neighbour was added or removed.
    Neighbour {
        /// The neighbour's NodeId.
        peer: PublicKey,
        /// True if it was added.
        up: bool,
    },
    /// Consecutive events of one publisher. Events above the message limit are given by size and hash. Other swarms of
    /// this process that received the same batch may share this value.
    Batch(Arc<Opened>),
    /// A publisher's latest sequence number.
    Head {
        /// The publisher's NodeId.
        publisher: PublicKey,
        /// The publisher's epoch.
        epoch: u64,
        /// The latest sequence number.
        seq: u64,
    },
    /// The publish queue has capacity again.
    Drained,
}

#[derive(Debug, Default)]
struct State {
    items: VecDeque<Item>,
    /// The number of items ever removed. An item's number is this plus its index in the queue.
    taken: u64,
    closed: bool,
}

/// The inbox of one endpoint.
#[derive(Debug)]
pub struct Inbox {
    state: Mutex<State>,
    non_empty: AtomicBool,
    /// Whether `fileno` has been called. Until then the pipe is not written, so programs that use `drive` save those
    /// system calls.
    pipe_enabled: AtomicBool,
    /// The wake-up pipe. Once enabled, it holds one byte while the inbox has items, and none otherwise.
    pipe: WakePipe,
    counters: Arc<Counters>,
}

impl Inbox {
    /// Creates an empty inbox.
    pub fn new(counters: Arc<Counters>) -> Result<Self> {
        Ok(Self {
            state: Mutex::default(),
            non_empty: AtomicBool::new(false),
            pipe_enabled: AtomicBool::new(false),
            pipe: WakePipe::new()?,
            counters,
        })
    }

    /// Adds an item.
    pub fn push(&self, item: Item) {
        let mut state = lock(&self.state);
        if !state.closed {
            state.items.push_back(item);
            self.mark_non_empty();
        }
    }

    /// Adds payloads of a connection, appending them to its previous item if that has not been drained yet.
    pub fn push_frames(&self, conn: u64, share: &Arc<InboxShare>, mut frames: Vec<Bytes>) {
        let cost = frames.iter().map(|frame| frame.len() + FRAME_COST).sum();
        share.add(cost);
        let mut state = lock(&self.state);
        if state.closed {
            return;
        }
        let number = share.item.load(Ordering::Relaxed);
        let index = number.checked_sub(state.taken + 1);
        let open = index.and_then(|index| state.items.get_mut(usize::try_from(index).ok()?));
        if let Some(Item::Frames {
            frames: open,
            cost: total,
            ..
        }) = open
        {
            open.append(&mut frames);
            *total += cost;
            return;
        }
        state.items.push_back(Item::Frames {
            conn,
            share: share.clone(),
            frames,
            cost,
        });
        // Stores the item's number plus one, so that 0 means none.
        let number = state.taken + state.items.len() as u64;
        share.item.store(number, Ordering::Relaxed);
        self.mark_non_empty();
    }

    /// Returns whether so many items are waiting that new connections and datagrams are refused.
    pub fn is_overloaded(&self) -> bool {
        lock(&self.state).items.len() >= MAX_PENDING_ITEMS
    }

    /// Marks the inbox as non-empty. Call it under the lock, so that the pipe always agrees with the queue.
    fn mark_non_empty(&self) {
        if !self.non_empty.swap(true, Ordering::AcqRel) {
            self.counters.wakeups.inc();
            self.fill_pipe();
            executor::notify_inbox_ready();
        }
    }

    fn fill_pipe(&self) {
        if self.pipe_enabled.load(Ordering::Acquire) {
            self.pipe.fill();
        }
    }

    fn mark_empty(&self) {
        if self.non_empty.swap(false, Ordering::AcqRel) && self.pipe_enabled.load(Ordering::Acquire)
        {
            self.pipe.empty();
        }
    }

    /// Returns the wake-up pipe's reading end. From now on it is readable whenever the inbox has items.
    pub fn fileno(&self) -> Fileno {
        let _state = lock(&self.state);
        if !self.pipe_enabled.swap(true, Ordering::AcqRel) && self.non_empty.load(Ordering::Acquire)
        {
            self.fill_pipe();
        }
        self.pipe.fileno()
    }

    /// Returns whether the inbox has items.
    pub fn pending(&self) -> bool {
        self.non_empty.load(Ordering::Acquire)
    }

    /// Drops all items and ignores later ones. Call it when the endpoint is dropped, since nobody will drain it again.
    pub fn shut_down(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        state.items.clear();
        self.mark_empty();
    }

    /// Removes and returns the oldest items, up to about [`MAX_DRAIN_BYTES`].
    pub fn take(&self) -> Vec<Item> {
        let mut state = lock(&self.state);
        let (mut out, mut bytes) = (Vec::with_capacity(state.items.len().min(1024)), 0);
        while bytes < MAX_DRAIN_BYTES
            && let Some(item) = state.items.pop_front()
        {
            if let Item::Frames { cost, .. } | Item::Swarm { cost, .. } = &item {
                bytes += cost;
            }
            out.push(item);
        }
        state.taken += out.len() as u64;
        if state.items.is_empty() {
            self.mark_empty();
        } else {
            executor::notify_inbox_ready();
        }
        drop(state);
        self.counters.drained_items.add(out.len() as u64);
        out
    }
}
