//! Signed chunks: an event that fits no batch travels in pieces, ahead of the batch that announces it by size and hash.
//!
//! ```text
//! 1 version (1)   1 kind (2)   32 signer   32 publisher   8 epoch   8 seq   32 BLAKE3 of the event   4 its size
//! 4 offset   the data
//! 64 Ed25519 by the signer over "iroh-broker chunk v1\0", the topic, and BLAKE3 of all of the above
//! ```
//!
//! Each chunk is signed so that a member cannot spoil another publisher's event with one forged piece. An event is
//! delivered only when it is complete, matches its hash, and a valid batch of the same signer has announced that hash.
//! Any failure is a gap to the subscriber, which the hub repairs by stream.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use iroh::{PublicKey, SecretKey, Signature};

use crate::wire::batch::{HASH_BYTES, SIGNATURE_BYTES, VERSION, hash};
use crate::wire::verify::Fault;

const KIND: u8 = 2;
const CONTEXT: &[u8] = b"iroh-broker chunk v1\0";
const HEADER_BYTES: usize = 2 + 2 * HASH_BYTES + 2 * 8 + HASH_BYTES + 2 * 4;

/// The largest event that travels in chunks.
pub const MAX_EVENT_BYTES: usize = 8 * 1024 * 1024;
/// Memory for the unfinished events of one swarm. Beyond it the one that has waited longest is dropped.
pub const MAX_HELD_BYTES: usize = 2 * MAX_EVENT_BYTES;
/// How long an unfinished event is held without a new chunk.
pub const EXPIRY: Duration = Duration::from_secs(30);
/// Memory that a chunk and an unfinished event are charged beside their data. The latter allows 1,024 events.
const CHUNK_COST: usize = 512;
const EVENT_COST: usize = MAX_HELD_BYTES / 1024;

/// Identifies the event that a chunk belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EventId {
    /// The NodeId that signed the chunk or the announcement.
    pub signer: PublicKey,
    /// The NodeId that published the event.
    pub publisher: PublicKey,
    /// The publisher's epoch.
    pub epoch: u64,
    /// The event's sequence number.
    pub seq: u64,
    /// BLAKE3 of the whole event.
    pub hash: [u8; HASH_BYTES],
    /// The size of the whole event in bytes.
    pub size: u32,
}

/// A chunk whose layout and signature are valid.
#[derive(Debug)]
pub struct Chunk {
    /// The event that it is a part of.
    pub event: EventId,
    offset: usize,
    data: Bytes,
}

/// Returns whether a gossip message claims to be a chunk and not a batch.
pub fn is_chunk(message: &[u8]) -> bool {
    message.starts_with(&[VERSION, KIND])
}

fn signed_text(topic: &str, body: &[u8]) -> Vec<u8> {
    [CONTEXT, topic.as_bytes(), &hash(body)].concat()
}

/// Cuts an event of at most [`MAX_EVENT_BYTES`] into signed messages of at most `limit` bytes.
pub fn split<'a>(
    topic: &'a str,
    secret: &'a SecretKey,
    (publisher, epoch, seq): (PublicKey, u64, u64),
    event: &'a [u8],
    limit: usize,
) -> impl Iterator<Item = Bytes> + 'a {
    let step = limit.saturating_sub(HEADER_BYTES + SIGNATURE_BYTES).max(1);
    let event_hash = hash(event);
    event.chunks(step).enumerate().map(move |(index, data)| {
        let mut out = Vec::with_capacity(HEADER_BYTES + data.len() + SIGNATURE_BYTES);
        out.put_slice(&[VERSION, KIND]);
        out.put_slice(secret.public().as_bytes());
        out.put_slice(publisher.as_bytes());
        out.put_u64(epoch);
        out.put_u64(seq);
        out.put_slice(&event_hash);
        // Both are below MAX_EVENT_BYTES.
        out.put_u32(event.len() as u32);
        out.put_u32((index * step) as u32);
        out.put_slice(data);
        let signature = secret.sign(&signed_text(topic, &out));
        out.put_slice(&signature.to_bytes());
        out.into()
    })
}

/// Checks the layout and the signature of a chunk of `topic`.
pub fn open(topic: &str, message: &Bytes) -> Result<Chunk, Fault> {
    let parts = message.split_last_chunk::<SIGNATURE_BYTES>();
    let Some((body, signature)) = parts.filter(|(body, _)| body.len() > HEADER_BYTES) else {
        return Err(Fault::Malformed("the chunk is truncated"));
    };
    let mut header = &body[2..HEADER_BYTES];
    let bytes = |header: &mut &[u8]| std::array::from_fn::<_, HASH_BYTES, _>(|_| header.get_u8());
    let key = |bytes| {
        PublicKey::from_bytes(&bytes)
            .map_err(|_| Fault::Malformed("the chunk's signer or publisher is not a valid key"))
    };
    let event = EventId {
        signer: key(bytes(&mut header))?,
        publisher: key(bytes(&mut header))?,
        epoch: header.get_u64(),
        seq: header.get_u64(),
        hash: bytes(&mut header),
        size: header.get_u32(),
    };
    let (offset, size) = (header.get_u32() as usize, event.size as usize);
    let data = message.slice(HEADER_BYTES..body.len());
    if size > MAX_EVENT_BYTES || offset > size || data.len() > size - offset {
        return Err(Fault::Malformed(
            "the chunk's event is too large, or the chunk lies outside it",
        ));
    }
    let signature = Signature::from_bytes(signature);
    (event.signer.verify(&signed_text(topic, body), &signature))
        .map_err(|_| Fault::BadSignature)?;
    Ok(Chunk {
        event,
        offset,
        data,
    })
}

#[derive(Debug, Default)]
struct Unfinished {
    chunks: BTreeMap<usize, Bytes>,
    bytes: usize,
    announced: bool,
    /// When the last chunk or the announcement arrived.
    touched: Duration,
}

impl Unfinished {
    fn cost(&self) -> usize {
        EVENT_COST + self.chunks.len() * CHUNK_COST + self.bytes
    }

    fn overlaps(&self, chunk: &Chunk) -> bool {
        let mut before_end = self.chunks.range(..chunk.offset + chunk.data.len());
        before_end
            .next_back()
            .is_some_and(|(offset, data)| offset + data.len() > chunk.offset)
    }
}

/// Reassembles the chunked events of one swarm.
#[derive(Debug, Default)]
pub struct Reassembly {
    events: HashMap<EventId, Unfinished>,
    cost: usize,
    /// Chunks that were discarded: overlapping, evicted, expired, or of an event that did not match its hash.
    pub dropped: u64,
}

impl Reassembly {
    /// Adds a chunk. Returns the event if that completes it.
    pub fn add(&mut self, chunk: Chunk, now: Duration) -> Option<Bytes> {
        let event = self.entry(chunk.event, now);
        if event.overlaps(&chunk) {
            self.dropped += 1;
            return None;
        }
        let bytes = chunk.data.len();
        event.bytes += bytes;
        event.chunks.insert(chunk.offset, chunk.data);
        self.cost += bytes + CHUNK_COST;
        self.finish(&chunk.event)
    }

    /// Records that a valid batch announced an event. Returns the event if all its chunks are here.
    pub fn announce(&mut self, id: EventId, now: Duration) -> Option<Bytes> {
        self.entry(id, now).announced = true;
        self.finish(&id)
    }

    /// Returns the incomplete events of which a chunk has arrived since `since`.
    pub fn arriving(&self, since: Duration) -> impl Iterator<Item = &EventId> {
        let active = move |event: &Unfinished| event.bytes > 0 && event.touched >= since;
        let events = self.events.iter();
        events.filter_map(move |(id, event)| active(event).then_some(id))
    }

    /// Drops the events of which nothing has arrived for [`EXPIRY`].
    pub fn expire(&mut self, now: Duration) {
        self.drop_oldest_while(|_, touched| touched + EXPIRY <= now);
    }

    /// Returns the memory in use, as counted against [`MAX_HELD_BYTES`].
    pub fn held_bytes(&self) -> usize {
        self.cost
    }

    fn entry(&mut self, id: EventId, now: Duration) -> &mut Unfinished {
        let event = self.events.entry(id).or_insert_with(|| {
            self.cost += EVENT_COST;
            Unfinished::default()
        });
        event.touched = now;
        event
    }

    fn finish(&mut self, id: &EventId) -> Option<Bytes> {
        let event = self.events.get(id)?;
        if !event.announced || event.bytes < id.size as usize {
            if self.cost > MAX_HELD_BYTES {
                self.drop_oldest_while(|cost, _| cost > MAX_HELD_BYTES);
            }
            return None;
        }
        let event = self.remove(id)?;
        let mut whole = Vec::with_capacity(event.bytes);
        event.chunks.values().for_each(|data| whole.put_slice(data));
        if hash(&whole) != id.hash {
            self.dropped += event.chunks.len() as u64;
            return None;
        }
        Some(whole.into())
    }

    fn remove(&mut self, id: &EventId) -> Option<Unfinished> {
        let event = self.events.remove(id)?;
        self.cost -= event.cost();
        Some(event)
    }

    /// Drops the oldest event while `condition` holds for the memory in use and the time of that event's last activity.
    fn drop_oldest_while(&mut self, condition: impl Fn(usize, Duration) -> bool) {
        while let Some((&id, oldest)) = self.events.iter().min_by_key(|(_, event)| event.touched)
            && condition(self.cost, oldest.touched)
        {
            self.dropped += self.remove(&id).map_or(0, |event| event.chunks.len()) as u64;
        }
    }
}
