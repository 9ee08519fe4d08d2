//! What has arrived and Python has not fetched: one ordered batch an endpoint, one wake-up for all of it.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use iroh::PublicKey;
use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::Notify;

use crate::runtime::counters::Counters;
use crate::runtime::error::Result;
use crate::runtime::executor;
use crate::wire::close::Ended;
use crate::wire::verify::Opened;

/// Bytes of frames that one drain hands out: a ms of Python work or two, so that timers and other callbacks get their turn
/// also where a process has many endpoints.
const DRAIN_BYTES: usize = 256 * 1024;

/// What an undrained frame costs beside its payload (the slice here, the bytes object after drain). Without it a peer
/// that sends one-byte frames would hold 60 times the bound.
pub const FRAME_COST: usize = 64;

/// Undrained items at which new connections and datagrams are turned away: Python is far behind, and a peer that
/// connects and leaves in a loop must not fill memory with OPENED and CLOSED.
const CROWDED_ITEMS: usize = 65_536;

/// A connection's share of the inbox, or a swarm's.
#[derive(Debug)]
pub struct InboxShare {
    bytes: AtomicUsize,
    limit: usize,
    room: Notify,
    /// Where its open FRAMES item is; owned by the inbox, used under its lock.
    item: AtomicU64,
}

impl InboxShare {
    /// With nothing undrained.
    pub fn new(limit: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            limit,
            room: Notify::new(),
            item: AtomicU64::new(0),
        }
    }

    /// Undrained bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// More is undrained.
    pub fn add(&self, cost: usize) {
        self.bytes.fetch_add(cost, Ordering::AcqRel);
    }

    /// That much was drained. The reader goes on below half the bound: at the bound itself it would be woken for each frame.
    pub fn release(&self, cost: usize) {
        let before = self.bytes.fetch_sub(cost, Ordering::AcqRel);
        let border = self.limit / 2;
        if before > border && before - cost <= border {
            self.room.notify_one();
        }
    }

    /// What may still be read.
    pub fn left(&self) -> usize {
        self.limit.saturating_sub(self.bytes())
    }

    /// Whether the reader must stop.
    pub fn full(&self) -> bool {
        self.bytes() >= self.limit
    }

    /// Returns when there is room.
    pub async fn room(&self) {
        while self.bytes() > self.limit / 2 {
            self.room.notified().await;
        }
    }
}

/// What Python is told of a batch's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Telling {
    /// Whole messages.
    Frames,
    /// What their batch does not say of them, where that can be told apart.
    Parts,
    /// How many they are, where all of them are here.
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
    pub events: Telling,
    /// The swarm's undrained bytes.
    pub share: InboxShare,
    /// Whether a `LAGGED` item is waiting in the inbox. At most one waits at a time.
    pub lag_pending: AtomicBool,
}

/// One thing that has arrived. It holds no connection: that would hold the socket, after close, until somebody drains.
#[derive(Debug)]
pub enum Item {
    /// A connection is usable.
    Opened {
        /// Its id.
        conn: u64,
        /// The peer.
        peer: PublicKey,
        /// Whether the peer dialled.
        incoming: bool,
        /// The dial's token, 0 for an incoming one.
        token: i64,
    },
    /// Payloads, in order.
    Frames {
        /// Whose.
        conn: u64,
        /// Its share.
        share: Arc<InboxShare>,
        /// The payloads.
        frames: Vec<Bytes>,
        /// What they count against inbox_bytes.
        cost: usize,
    },
    /// A connection ended.
    Closed {
        /// Its id.
        conn: u64,
        /// How.
        ended: Ended,
    },
    /// A lane that refused has room.
    Drained {
        /// Whose.
        conn: u64,
    },
    /// A dial came to nothing.
    DialFailed {
        /// The dial's token.
        token: i64,
        /// `unreachable`, `refused` or `closed`.
        kind: &'static str,
        /// The peer's close code.
        code: Option<u64>,
        /// For a human.
        message: String,
    },
    /// One datagram.
    Datagram {
        /// Whose.
        conn: u64,
        /// Its share.
        share: Arc<InboxShare>,
        /// Its payload.
        payload: Bytes,
    },
    /// Something from a swarm.
    Swarm {
        /// Whose.
        swarm: Arc<SwarmInbox>,
        /// What.
        told: Told,
        /// What it counts against the swarm's inbox_bytes.
        cost: usize,
    },
}

/// What a swarm tells.
#[derive(Debug)]
pub enum Told {
    /// A neighbour came or went.
    Neighbour {
        /// It.
        peer: PublicKey,
        /// Whether it came.
        up: bool,
    },
    /// Events of one author, by number; those above the message limit by size and hash. Whatever other swarms of the
    /// process hear the same batch may hold it too.
    Batch(Arc<Opened>),
    /// An author's newest number.
    Head {
        /// Whose.
        author: PublicKey,
        /// Of the sequence.
        epoch: u64,
        /// The number.
        seq: u64,
    },
    /// Batches are gone.
    Lagged,
    /// There is room again.
    Drained,
}

#[derive(Debug, Default)]
struct State {
    items: VecDeque<Item>,
    /// Items ever taken out: an item's number is this plus its place.
    taken: u64,
    closed: bool,
}

/// The inbox of one endpoint.
#[derive(Debug)]
pub struct Inbox {
    state: Mutex<State>,
    filled: AtomicBool,
    /// Nobody waits for the eventfd until somebody has asked for it; loop-driven programs never do, and pay no system call.
    armed: AtomicBool,
    event: OwnedFd,
    counters: Arc<Counters>,
}

impl Inbox {
    /// An empty inbox.
    pub fn new(counters: Arc<Counters>) -> Result<Self> {
        Ok(Self {
            state: Mutex::default(),
            filled: AtomicBool::new(false),
            armed: AtomicBool::new(false),
            event: eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?,
            counters,
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an item.
    pub fn push(&self, item: Item) {
        let mut state = self.lock();
        if !state.closed {
            state.items.push_back(item);
            self.fill();
        }
    }

    /// Adds payloads, to the connection's own item when that is still here.
    pub fn push_frames(&self, conn: u64, share: &Arc<InboxShare>, mut frames: Vec<Bytes>) {
        let cost = frames.iter().map(|frame| frame.len() + FRAME_COST).sum();
        share.add(cost);
        let mut state = self.lock();
        if state.closed {
            return;
        }
        let number = share.item.load(Ordering::Relaxed);
        let place = number.checked_sub(state.taken + 1);
        let open = place.and_then(|place| state.items.get_mut(usize::try_from(place).ok()?));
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
        // One above its number, so that 0 means none.
        let number = state.taken + state.items.len() as u64;
        share.item.store(number, Ordering::Relaxed);
        self.fill();
    }

    /// Whether so much waits that new connections are turned away.
    pub fn crowded(&self) -> bool {
        self.lock().items.len() >= CROWDED_ITEMS
    }

    /// Under the lock, so that the eventfd never disagrees with the items.
    fn fill(&self) {
        if !self.filled.swap(true, Ordering::AcqRel) {
            self.counters.wakeups.inc();
            self.raise();
            executor::announce();
        }
    }

    fn raise(&self) {
        if self.armed.load(Ordering::Acquire) {
            // It fails only when the counter is full, and then it is readable.
            let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
        }
    }

    fn lower(&self) {
        if self.filled.swap(false, Ordering::AcqRel) && self.armed.load(Ordering::Acquire) {
            // It fails only when nothing was written, which is as well.
            let _ = rustix::io::read(&self.event, &mut [0u8; 8]);
        }
    }

    /// The eventfd; from now on it is kept.
    pub fn fileno(&self) -> RawFd {
        let _state = self.lock();
        if !self.armed.swap(true, Ordering::AcqRel) && self.filled.load(Ordering::Acquire) {
            self.raise();
        }
        self.event.as_raw_fd()
    }

    /// Whether there are items.
    pub fn pending(&self) -> bool {
        self.filled.load(Ordering::Acquire)
    }

    /// Drops everything and takes nothing more: the endpoint is gone, and nobody will drain it.
    pub fn shut(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.items.clear();
        self.lower();
    }

    pub fn take(&self) -> Vec<Item> {
        let mut state = self.lock();
        let (mut out, mut bytes) = (Vec::with_capacity(state.items.len().min(1024)), 0);
        while bytes < DRAIN_BYTES
            && let Some(item) = state.items.pop_front()
        {
            if let Item::Frames { cost, .. } | Item::Swarm { cost, .. } = &item {
                bytes += cost;
            }
            out.push(item);
        }
        state.taken += out.len() as u64;
        if state.items.is_empty() {
            self.lower();
        } else {
            executor::announce();
        }
        drop(state);
        self.counters.drained_items.add(out.len() as u64);
        out
    }
}
