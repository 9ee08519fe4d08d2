//! The sending side of a swarm: collects events into batches, signs batches and heads, and broadcasts them in order.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use iroh::PublicKey;
use tokio::time::Instant;

use crate::gossip::overlay::Gossip;
use crate::gossip::swarm::{Outgoing, Phase, SwarmState};
use crate::net::core::Core;
use crate::runtime::inbox::SwarmItem;
use crate::wire::batch::{self, Builder, Push};
use crate::wire::chain::OutgoingChains;
use crate::wire::chunk;
use crate::wire::compress::compress;
use crate::wire::pace::{BatchPacer, MAX_BATCH_DELAY};

/// How long a swarm that is being left continues to send its queue.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the wall-clock time in milliseconds since the Unix epoch.
fn clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    // A clock that is before 1970 is wrong anyway.
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}

/// Broadcasts the swarm's queue until the swarm is being left and the queue is empty or [`FLUSH_TIMEOUT`] has passed.
pub async fn run(core: &Core, gossip: &Arc<Gossip>, shared: &Arc<SwarmState>) {
    let mut sender = Sender {
        core,
        gossip,
        shared,
        chains: OutgoingChains::default(),
        pending: None,
        pacer: BatchPacer::default(),
        began: Instant::now(),
        turn: 0,
    };
    let limit = async {
        shared.wait_for_phase(Phase::Leaving).await;
        tokio::time::sleep(FLUSH_TIMEOUT).await;
    };
    tokio::select! {
        () = sender.run() => {}
        () = limit => {}
    }
}

/// A batch that is still being filled.
struct PendingBatch {
    builder: Builder,
    publisher: PublicKey,
    epoch: u64,
    since: Instant,
    /// Whether the batch is delayed to wait for more events.
    delayed: bool,
    /// The size of the events, as the publish queue counted it.
    bytes: usize,
}

struct Sender<'a> {
    core: &'a Core,
    gossip: &'a Arc<Gossip>,
    shared: &'a Arc<SwarmState>,
    chains: OutgoingChains,
    pending: Option<PendingBatch>,
    pacer: BatchPacer,
    began: Instant,
    turn: u32,
}

/// Messages that are broadcast before yielding to other tasks. Without yielding, a flood would keep this node from
/// reading its neighbours' join and prune requests.
const MESSAGES_PER_TURN: u32 = 8;

impl Sender<'_> {
    async fn run(&mut self) {
        while self.step().await {}
    }

    /// Processes one queue entry, or waits for one. Returns false when the swarm is being left and nothing is queued.
    async fn step(&mut self) -> bool {
        if let Some(outgoing) = self.shared.take() {
            self.send(outgoing).await;
            return true;
        }
        let leaving = self.shared.phase() != Phase::Joined;
        let due = self
            .pending
            .as_ref()
            .map(|pending| match pending.delayed && !leaving {
                true => pending.since + MAX_BATCH_DELAY,
                false => pending.since,
            });
        match due {
            Some(due) if due <= Instant::now() => self.flush_batch().await,
            Some(due) => {
                tokio::select! {
                    () = tokio::time::sleep_until(due) => {}
                    () = self.shared.wait_for_outgoing() => {}
                    () = self.shared.wait_for_phase(Phase::Leaving) => {}
                }
            }
            None if leaving => return false,
            None => {
                tokio::select! {
                    () = self.shared.wait_for_outgoing() => {}
                    () = self.shared.wait_for_phase(Phase::Leaving) => {}
                }
            }
        }
        true
    }

    async fn send(&mut self, outgoing: Outgoing) {
        match outgoing {
            Outgoing::Events {
                publisher,
                epoch,
                first,
                frames,
            } => {
                for (seq, frame) in (first..).zip(&frames) {
                    self.add(publisher, epoch, seq, frame).await;
                }
            }
            Outgoing::Head {
                publisher,
                epoch,
                seq,
            } => {
                self.flush_batch().await;
                self.send_head(publisher, epoch, seq).await
            }
        }
    }

    async fn add(&mut self, publisher: PublicKey, epoch: u64, seq: u64, frame: &Bytes) {
        let continues = self.pending.as_ref().is_some_and(|pending| {
            pending.publisher == publisher
                && pending.epoch == epoch
                && pending.builder.next_seq() == seq
        });
        let large = (max_inline_event_bytes(self.shared) + 1..=chunk::MAX_EVENT_BYTES)
            .contains(&frame.len());
        if !continues || large {
            self.flush_batch().await;
        }
        if large {
            self.pending = self.begin(publisher, epoch, seq);
            if (self.pending.as_ref()).is_some_and(|pending| !pending.builder.fits_inline(frame)) {
                self.send_chunks((publisher, epoch, seq), frame).await;
            }
        }
        // Two attempts suffice, because an empty batch accepts any event.
        for _ in 0..2 {
            if self.pending.is_none() {
                self.pending = self.begin(publisher, epoch, seq);
            }
            if let Some(pending) = &mut self.pending
                && pending.builder.push(frame) == Push::Added
            {
                pending.bytes += frame.len();
                return;
            }
            self.flush_batch().await;
        }
        // No batch can hold the event, although `join` validated the topic and `publish` the number. Treat it as lost.
        self.release_queued(1, frame.len());
    }

    async fn send_chunks(&mut self, origin: (PublicKey, u64, u64), event: &[u8]) {
        let (gossip, shared) = (self.gossip, self.shared);
        let limit = shared.payload_bytes;
        for chunk in chunk::split(&shared.topic, &gossip.secret, origin, event, limit) {
            self.broadcast(chunk).await;
            shared.totals.chunks_out.inc();
        }
    }

    fn begin(&mut self, publisher: PublicKey, epoch: u64, first: u64) -> Option<PendingBatch> {
        let started = self.chains.started(&publisher, epoch, clock_ms);
        let limit = self.shared.payload_bytes;
        let builder = Builder::new(&self.shared.topic, publisher, epoch, started, first, limit)?;
        let since = Instant::now();
        Some(PendingBatch {
            builder,
            publisher,
            epoch,
            since,
            delayed: self.pacer.should_delay(since - self.began),
            bytes: 0,
        })
    }

    /// Signs and broadcasts the pending batch.
    async fn flush_batch(&mut self) {
        // Receivers would reject an empty batch.
        let Some(pending) = self
            .pending
            .take()
            .filter(|pending| pending.builder.len() > 0)
        else {
            return;
        };
        let (events, references) = (pending.builder.len(), pending.builder.references());
        let last = pending.builder.next_seq() - 1;
        let first = last + 1 - events as u64;
        let previous = self.chains.previous(&pending.publisher, pending.epoch);
        let bytes = pending.builder.finish(&self.gossip.secret, previous);
        self.chains
            .record_sent(&pending.publisher, pending.epoch, &bytes);
        let cached = bytes.clone();
        self.shared
            .repair_cache()
            .push(pending.publisher, pending.epoch, first, last, cached);
        self.broadcast(bytes).await;
        self.pacer.record_sent(pending.since - self.began, events);
        let totals = &self.shared.totals;
        totals.batches_out.inc();
        totals.events_out.add(events as u64);
        totals.references_out.add(references as u64);
        self.release_queued(events, pending.bytes);
    }

    async fn send_head(&mut self, publisher: PublicKey, epoch: u64, seq: u64) {
        let started = self.chains.started(&publisher, epoch, clock_ms);
        let previous = self.chains.previous_of_head(&publisher, epoch);
        let secret = &self.gossip.secret;
        let topic = &self.shared.topic;
        let Some(bytes) = batch::head(topic, secret, publisher, epoch, started, seq, previous)
        else {
            return;
        };
        self.chains.record_head_sent(&publisher, epoch, &bytes);
        self.broadcast(bytes).await;
        self.shared.totals.heads_out.inc();
    }

    /// Sends a batch, head or chunk as soon as the neighbours' queues have capacity. A hub compresses it.
    async fn broadcast(&mut self, message: Bytes) {
        let shared = self.shared;
        // An oversized message would never be sent.
        debug_assert!(message.len() <= shared.payload_bytes);
        self.turn = (self.turn + 1) % MESSAGES_PER_TURN;
        if self.turn == 0 {
            tokio::task::yield_now().await;
        }
        self.gossip.wait_for_capacity(shared, None).await;
        let is_hub = shared.rules().hubs.contains(&self.core.id);
        let compressed = is_hub.then(|| compress(&message)).flatten();
        let sent = compressed.as_ref().map_or(message.len(), Bytes::len);
        let saved = (message.len() - sent) as u64;
        shared.totals.bytes_out.add(sent as u64);
        shared.totals.compression_saved_bytes_out.add(saved);
        let content = compressed.unwrap_or(message);
        self.gossip.node(shared).broadcast(content);
    }

    fn release_queued(&self, events: usize, bytes: usize) {
        if self.shared.release_queued(events, bytes) {
            self.shared.push_to_inbox(self.core, SwarmItem::Drained);
        }
    }
}

/// Returns the size in bytes of the largest event that is certain to fit into one batch.
pub fn max_inline_event_bytes(shared: &SwarmState) -> usize {
    let fixed = 2 + 2 * 32 + 3 * 8 + 32 + 1 + shared.topic.len() + 2 + 64;
    shared.payload_bytes.saturating_sub(fixed + 5)
}
