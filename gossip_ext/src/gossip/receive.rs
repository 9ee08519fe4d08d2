//! The receiving side of a swarm: verifies batches, heads and chunks and puts them into the inbox, along with neighbour
//! changes.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use tokio::time::Instant;

use crate::gossip::protocol::Payload;
use crate::gossip::swarm::SwarmState;
use crate::net::core::Core;
use crate::runtime::inbox::SwarmItem;
use crate::runtime::process::PerProcess;
use crate::wire::batch::{HASH_BYTES, Header, Kind, format_epoch};
use crate::wire::chain::{Chains, Verdict};
use crate::wire::chunk::{self, EventId};
use crate::wire::compress::decompress;
use crate::wire::event::Template;
use crate::wire::run::{self, Checked};
use crate::wire::verify::{BatchCache, Fault, Item, Opened};

/// Messages that are verified together before yielding to other tasks. A signature check takes 50 us, more than all
/// other work. In a flood, one check also covers the preceding batches of the same hash chain.
const MESSAGES_PER_TURN: usize = 16;

/// The factor by which a message may grow in the inbox, when the fields that a batch omits are restored.
const MAX_EXPANSION: usize = 4;

/// A neighbour that originates more invalid messages than this within [`FAULT_WINDOW`] is blocked.
const MAX_FAULTS: usize = 10;

/// The time after which a neighbour's count of invalid messages is reset.
const FAULT_WINDOW: Duration = Duration::from_secs(10);

/// With this many tracked neighbours, expired counts are purged. A swarm has fewer neighbours than this.
const MAX_SUSPECTS: usize = 64;

/// The batch cache of all swarms in the process. Only the runtime's thread uses it.
static BATCH_CACHE: PerProcess<Mutex<BatchCache>> = PerProcess::new(Mutex::default);

/// Processes received payloads until the swarm is left.
pub async fn run(core: &Core, shared: &Arc<SwarmState>) {
    let mut receiver = Receiver {
        core,
        shared,
        chains: Chains::default(),
        suspects: HashMap::new(),
        neighbours: BTreeSet::new(),
    };
    tokio::select! {
        () = receiver.run() => {}
        () = shared.wait_until_left() => {}
    }
    receiver.report_neighbour_changes();
}

/// Verifies the batches among the payloads together. The result has `None` for each chunk.
fn open_all(topic: &str, turn: &[Payload]) -> Vec<Option<Checked>> {
    let data: Vec<Option<&[u8]>> = turn
        .iter()
        .map(|payload| Some(&*payload.content).filter(|content| !chunk::is_chunk(content)))
        .collect();
    let mut cache = BATCH_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    run::open(topic, &data, &mut cache)
}

struct Receiver<'a> {
    core: &'a Core,
    shared: &'a Arc<SwarmState>,
    chains: Chains,
    /// For each neighbour that originated invalid messages: when its window began, and their count.
    suspects: HashMap<PublicKey, (Instant, usize)>,
    /// The neighbours that have been reported to Python.
    neighbours: BTreeSet<PublicKey>,
}

impl Receiver<'_> {
    async fn run(&mut self) {
        let shared = self.shared;
        loop {
            if shared.inbox.share.is_full() {
                shared.inbox.share.wait_for_capacity().await;
            }
            self.report_neighbour_changes();
            let (taken, turn) = self.take_turn();
            for (payload, batch) in turn.iter().zip(open_all(&shared.topic, &turn)) {
                self.check(payload, batch);
            }
            match taken {
                0 => shared.arrived.notified().await,
                MESSAGES_PER_TURN => tokio::task::yield_now().await,
                _ => {}
            }
        }
    }

    /// Takes the next waiting payloads, as far as the inbox has capacity for them. Returns their number, and those that
    /// could be decompressed.
    fn take_turn(&mut self) -> (usize, Vec<Payload>) {
        let (shared, totals) = (self.shared, &self.shared.totals);
        let mut capacity = (shared.inbox.share.remaining() / MAX_EXPANSION).max(1);
        if std::mem::take(&mut shared.protocol().overrun) {
            totals.lagged.inc();
        }
        let (mut taken, mut turn) = (0, Vec::new());
        while taken < MESSAGES_PER_TURN && capacity > 0 {
            let Some(Payload { content, origin }) = shared.protocol().received.pop_front() else {
                break;
            };
            taken += 1;
            let size = content.len();
            totals.bytes_in.add(size as u64);
            match decompress(&content, shared.payload_bytes) {
                Ok(content) => {
                    let saved = content.len().saturating_sub(size);
                    totals.compression_saved_bytes_in.add(saved as u64);
                    capacity = capacity.saturating_sub(content.len());
                    turn.push(Payload { content, origin });
                }
                Err(fault) => self.reject(fault, origin),
            }
        }
        (taken, turn)
    }

    /// Reports the changes of the neighbours to Python.
    fn report_neighbour_changes(&mut self) {
        let protocol = self.shared.protocol();
        if protocol.neighbours == self.neighbours {
            return;
        }
        let before = std::mem::replace(&mut self.neighbours, protocol.neighbours.clone());
        drop(protocol);
        for &peer in before.symmetric_difference(&self.neighbours) {
            let up = self.neighbours.contains(&peer);
            match up {
                true => self.shared.totals.neighbours_up.inc(),
                false => self.shared.totals.neighbours_down.inc(),
            }
            self.shared
                .push_to_inbox(self.core, SwarmItem::Neighbour { peer, up });
        }
    }

    fn check(&mut self, payload: &Payload, batch: Option<Checked>) {
        let checked = match batch {
            Some(Checked { opened, hash }) => {
                opened.map(|opened| self.on_batch(opened, hash, &payload.content))
            }
            None => self.on_chunk(&payload.content),
        };
        if let Err(fault) = checked {
            self.reject(fault, payload.origin);
        }
    }

    fn reject(&mut self, fault: Fault, origin: Option<PublicKey>) {
        let totals = &self.shared.totals;
        match fault {
            Fault::Malformed(_) => totals.malformed.inc(),
            Fault::WrongTopic => totals.wrong_topic.inc(),
            Fault::BadSignature => totals.bad_signature.inc(),
            Fault::BadCompression => totals.bad_compression.inc(),
        }
        // Only the origin is blamed: a payload is forwarded before it is verified, so honest neighbours pass on
        // forgeries.
        if let Some(origin) = origin {
            self.record_fault(origin);
        }
    }

    fn on_chunk(&self, content: &Bytes) -> Result<(), Fault> {
        let shared = self.shared;
        let chunk = chunk::open(&shared.topic, content)?;
        let id = chunk.event;
        if !shared.rules().allow(&id.signer, &id.publisher) {
            shared.totals.not_allowed.inc();
            return Ok(());
        }
        shared.totals.chunks_in.inc();
        let whole = shared.reassembly().add(chunk, shared.began.elapsed());
        // The batch overtook this chunk and was delivered with a gap, so the event is delivered separately.
        if let Some(item) = whole.and_then(|event| self.large_event(&id, event)) {
            let header = Header {
                signer: id.signer,
                publisher: id.publisher,
                epoch: id.epoch,
                first: id.seq,
                started: 0,
                previous: [0; HASH_BYTES],
                kind: Kind::Events,
            };
            let items = vec![item];
            shared.push_to_inbox(
                self.core,
                SwarmItem::Batch(Arc::new(Opened { header, items })),
            );
        }
        Ok(())
    }

    /// Returns a reassembled event, unless its topic, publisher, epoch or sequence number contradicts its batch.
    fn large_event(&self, id: &EventId, event: Bytes) -> Option<Item> {
        let (publisher, epoch) = (id.publisher.to_string(), format_epoch(id.epoch));
        if Template::new(&self.shared.topic, publisher, epoch).matches(&event, id.seq) {
            return Some(Item::Message(event));
        }
        self.shared.totals.malformed.inc();
        None
    }

    /// Replaces the references of a batch by the events whose chunks have arrived.
    fn with_large_events(&self, opened: Arc<Opened>) -> Arc<Opened> {
        if opened.items.iter().all(Item::is_inline) {
            return opened;
        }
        let Opened { header, mut items } = Arc::unwrap_or_clone(opened);
        for (seq, item) in (header.first..).zip(&mut items) {
            let Item::Reference { size, hash } = *item else {
                continue;
            };
            let id = EventId {
                signer: header.signer,
                publisher: header.publisher,
                epoch: header.epoch,
                seq,
                hash,
                size,
            };
            let now = self.shared.began.elapsed();
            let whole = self.shared.reassembly().announce(id, now);
            if let Some(event) = whole.and_then(|event| self.large_event(&id, event)) {
                *item = event;
            }
        }
        Arc::new(Opened { header, items })
    }

    fn record_fault(&mut self, peer: PublicKey) {
        let now = Instant::now();
        if self.suspects.len() >= MAX_SUSPECTS {
            self.suspects
                .retain(|_, (since, _)| now - *since < FAULT_WINDOW);
        }
        let (since, faults) = self.suspects.entry(peer).or_insert((now, 0));
        if now - *since >= FAULT_WINDOW {
            (*since, *faults) = (now, 0);
        }
        *faults += 1;
        if *faults > MAX_FAULTS {
            self.suspects.remove(&peer);
            self.core.admission.peers.block(peer, self.shared.id);
            self.core.counters.gossip_cut.inc();
        }
    }

    fn on_batch(&mut self, opened: Arc<Opened>, hash: [u8; HASH_BYTES], bytes: &Bytes) {
        let Opened { header, items } = &*opened;
        let totals = &self.shared.totals;
        if !self.shared.rules().allow(&header.signer, &header.publisher) {
            totals.not_allowed.inc();
            return;
        }
        let count = items.len() as u64;
        match self
            .chains
            .check(header, count, hash, self.shared.began.elapsed())
        {
            Verdict::New => self.deliver(opened, bytes),
            Verdict::Stale => totals.stale.inc(),
            Verdict::BadChain => totals.bad_chain.inc(),
            Verdict::OverRate => totals.over_rate.inc(),
        }
    }

    fn deliver(&self, opened: Arc<Opened>, bytes: &Bytes) {
        let totals = &self.shared.totals;
        let (header, count) = (&opened.header, opened.items.len() as u64);
        let (publisher, epoch, first) = (header.publisher, header.epoch, header.first);
        let item = match header.kind {
            Kind::Head => {
                totals.heads_in.inc();
                let seq = first;
                SwarmItem::Head {
                    publisher,
                    epoch,
                    seq,
                }
            }
            Kind::Events => {
                totals.batches_in.inc();
                totals.events_in.add(count);
                let last = first + count - 1;
                self.shared
                    .repair_cache()
                    .push(publisher, epoch, first, last, bytes.clone());
                SwarmItem::Batch(self.with_large_events(opened))
            }
        };
        self.shared.push_to_inbox(self.core, item);
    }
}
