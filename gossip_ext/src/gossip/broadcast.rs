//! The sending side of a swarm: collects events into batches, signs batches and heads, and broadcasts them in order.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use iroh::PublicKey;
use tokio::time::Instant;

use crate::gossip::overlay::Gossip;
use crate::gossip::swarm::{Outgoing, Phase, Shared};
use crate::net::core::Core;
use crate::runtime::inbox::Told;
use crate::wire::batch::{self, Builder, Push};
use crate::wire::chain::OutChains;
use crate::wire::chunk;
use crate::wire::pace::{HOLD, Pace};

/// How long a swarm that is being left continues to send its queue.
const FLUSH_LIMIT: Duration = Duration::from_secs(1);

/// Returns the wall-clock time in milliseconds since the Unix epoch.
fn clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    // A clock that is before 1970 is wrong anyway.
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}

/// Broadcasts the swarm's queue until the swarm is being left and the queue is empty or [`FLUSH_TIMEOUT`] has passed.
pub async fn run(core: &Core, gossip: &Arc<Gossip>, shared: &Arc<Shared>) {
    let mut sending = Sending {
        core,
        gossip,
        shared,
        chains: OutChains::default(),
        open: None,
        pace: Pace::default(),
        began: Instant::now(),
        turn: 0,
    };
    let limit = async {
        shared.reached(Phase::Leaving).await;
        tokio::time::sleep(FLUSH_LIMIT).await;
    };
    tokio::select! {
        () = sending.run() => {}
        () = limit => {}
    }
}

/// A batch that is still being filled.
struct Open {
    builder: Builder,
    author: PublicKey,
    epoch: u64,
    since: Instant,
    /// Whether the batch is delayed to wait for more events.
    holds: bool,
    /// The size of the events, as the publish queue counted it.
    bytes: usize,
}

struct Sending<'a> {
    core: &'a Core,
    gossip: &'a Arc<Gossip>,
    shared: &'a Arc<Shared>,
    chains: OutChains,
    open: Option<Open>,
    pace: Pace,
    began: Instant,
    turn: u32,
}

/// Messages that are broadcast before yielding to other tasks. Without yielding, a flood would keep this node from
/// reading its neighbours' join and prune requests.
const TURN: u32 = 8;

impl Sending<'_> {
    async fn run(&mut self) {
        while self.step().await {}
    }

    /// Processes one queue entry, or waits for one. Returns false when the swarm is being left and nothing is queued.
    async fn step(&mut self) -> bool {
        if let Some(outgoing) = self.shared.take() {
            self.send(outgoing).await;
            return true;
        }
        let leaving = self.shared.phase() != Phase::In;
        let due = self.open.as_ref().map(|open| match open.holds && !leaving {
            true => open.since + HOLD,
            false => open.since,
        });
        match due {
            Some(due) if due <= Instant::now() => self.close().await,
            Some(due) => {
                tokio::select! {
                    () = tokio::time::sleep_until(due) => {}
                    () = self.shared.work() => {}
                    () = self.shared.reached(Phase::Leaving) => {}
                }
            }
            None if leaving => return false,
            None => {
                tokio::select! {
                    () = self.shared.work() => {}
                    () = self.shared.reached(Phase::Leaving) => {}
                }
            }
        }
        true
    }

    async fn send(&mut self, outgoing: Outgoing) {
        match outgoing {
            Outgoing::Events {
                author,
                epoch,
                first,
                frames,
            } => {
                for (seq, frame) in (first..).zip(&frames) {
                    self.add(author, epoch, seq, frame).await;
                }
            }
            Outgoing::Head { author, epoch, seq } => {
                self.close().await;
                self.head(author, epoch, seq).await
            }
        }
    }

    async fn add(&mut self, author: PublicKey, epoch: u64, seq: u64, frame: &Bytes) {
        let continues = self.open.as_ref().is_some_and(|open| {
            open.author == author && open.epoch == epoch && open.builder.next_seq() == seq
        });
        let large = self.shared.chunks
            && (event_bytes(self.shared) + 1..=chunk::MAX_EVENT_BYTES).contains(&frame.len());
        if !continues || large {
            self.close().await;
        }
        if large {
            self.open = self.begin(author, epoch, seq);
            if (self.open.as_ref()).is_some_and(|open| !open.builder.holds(frame)) {
                self.send_chunks((author, epoch, seq), frame).await;
            }
        }
        // Two attempts suffice, because an empty batch accepts any event.
        for _ in 0..2 {
            if self.open.is_none() {
                self.open = self.begin(author, epoch, seq);
            }
            if let Some(open) = &mut self.open
                && open.builder.push(frame) == Push::Added
            {
                open.bytes += frame.len();
                return;
            }
            self.close().await;
        }
        // No batch can hold the event, although `join` validated the topic and `publish` the number. Treat it as lost.
        self.taken(1, frame.len());
    }

    async fn send_chunks(&mut self, origin: (PublicKey, u64, u64), event: &[u8]) {
        let (gossip, shared) = (self.gossip, self.shared);
        let limit = shared.payload_bytes;
        for chunk in chunk::split(&shared.topic, &gossip.secret, origin, event, limit) {
            self.make_room(chunk.len()).await;
            gossip.node(shared).broadcast_chunk(&chunk);
            shared.totals.chunks_out.inc();
        }
    }

    fn begin(&mut self, author: PublicKey, epoch: u64, first: u64) -> Option<Open> {
        let started = self.chains.started(&author, epoch, clock_ms);
        let limit = self.shared.payload_bytes;
        let builder = Builder::new(&self.shared.topic, author, epoch, started, first, limit)?;
        let since = Instant::now();
        Some(Open {
            builder,
            author,
            epoch,
            since,
            holds: self.pace.holds(since - self.began),
            bytes: 0,
        })
    }

    /// Signs and broadcasts the pending batch.
    async fn close(&mut self) {
        // Receivers would reject an empty batch.
        let Some(open) = self.open.take().filter(|open| open.builder.len() > 0) else {
            return;
        };
        let (events, references) = (open.builder.len(), open.builder.references());
        let last = open.builder.next_seq() - 1;
        let first = last + 1 - events as u64;
        let previous = self.chains.previous(&open.author, open.epoch);
        let bytes = open.builder.finish(&self.gossip.secret, previous);
        self.chains.sent(&open.author, open.epoch, &bytes);
        let kept = bytes.clone();
        self.shared
            .kept()
            .push(open.author, open.epoch, first, last, kept);
        self.broadcast(bytes).await;
        self.pace.sent(open.since - self.began, events);
        let totals = &self.shared.totals;
        totals.batches_out.inc();
        totals.events_out.add(events as u64);
        totals.references_out.add(references as u64);
        self.taken(events, open.bytes);
    }

    async fn head(&mut self, author: PublicKey, epoch: u64, seq: u64) {
        let started = self.chains.started(&author, epoch, clock_ms);
        let previous = self.chains.previous_of_head(&author, epoch);
        let secret = &self.gossip.secret;
        let topic = &self.shared.topic;
        let Some(bytes) = batch::head(topic, secret, author, epoch, started, seq, previous) else {
            return;
        };
        self.chains.head_sent(&author, epoch, &bytes);
        self.broadcast(bytes).await;
        self.shared.totals.heads_out.inc();
    }

    async fn broadcast(&mut self, bytes: Bytes) {
        self.make_room(bytes.len()).await;
        self.gossip.node(self.shared).broadcast(bytes);
    }

    /// Counts a message that is about to be sent, and waits while the neighbours' queues are full.
    async fn make_room(&mut self, bytes: usize) {
        // An oversized message would never be sent.
        debug_assert!(bytes <= self.shared.payload_bytes);
        self.turn = (self.turn + 1) % TURN;
        if self.turn == 0 {
            tokio::task::yield_now().await;
        }
        self.gossip.room(self.shared, None).await;
        self.shared.totals.bytes_out.add(bytes as u64);
    }

    fn taken(&self, events: usize, bytes: usize) {
        if self.shared.taken(events, bytes) {
            self.shared.tell(self.core, Told::Drained);
        }
    }
}

/// Returns the size in bytes of the largest event that is certain to fit into one batch.
pub fn event_bytes(shared: &Shared) -> usize {
    let fixed = 2 + 2 * 32 + 3 * 8 + 32 + 1 + shared.topic.len() + 2 + 64;
    shared.payload_bytes.saturating_sub(fixed + 5)
}
