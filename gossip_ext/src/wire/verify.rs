//! Decodes and verifies signed batches: their layout (see `batch.rs`), topic and signature, and that each event agrees
//! with its batch. Permissions are checked in `gossip/swarm.rs`, and duplicates and rates in `chain.rs`.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use ed25519_dalek::{Signature, VerifyingKey};
use iroh::PublicKey;

use crate::wire::batch::{
    CONTEXT, Form, HASH_BYTES, Header, Kind, MAX_SEQ, RAW, RAW_BYTES, REFERENCE, SIGNATURE_BYTES,
    TEMPLATED, VERSION, format_epoch,
};
use crate::wire::event::{self, Template};

/// The reason why a message is not a valid batch or chunk of this topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The layout is invalid, or an event's own fields contradict its batch.
    Malformed(&'static str),
    /// The batch belongs to another topic.
    WrongTopic,
    /// The signature was not made by the signer.
    BadSignature,
    /// The compressed message is damaged, or would exceed the size of a gossip message.
    BadCompression,
}

impl Fault {
    /// Returns the name of the counter for this fault.
    pub fn name(self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::WrongTopic => "wrong_topic",
            Self::BadSignature => "bad_signature",
            Self::BadCompression => "bad_compression",
        }
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.name();
        match self {
            Self::Malformed(what) => write!(out, "{name}: {what}"),
            Self::WrongTopic => write!(out, "{name}: the batch belongs to another topic"),
            Self::BadSignature => write!(out, "{name}: the signature was not made by the signer"),
            Self::BadCompression => write!(out, "{name}: the message is damaged or too large"),
        }
    }
}

/// One event of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Item {
    /// The whole JSON message. Its topic, publisher, epoch and sequence number agree with the batch. The rest has not
    /// been validated as JSON.
    Message(Bytes),
    /// Only the detail and the tail (see `event.rs`), which all decoders delimit the same way. They have not been
    /// validated as JSON.
    Parts {
        /// The detail, directly followed by the tail.
        text: Bytes,
        /// The offset of the tail in `text`.
        tail: usize,
    },
    /// An event that fits no batch, and must be fetched over a stream or reassembled from chunks.
    Reference {
        /// The size of the message in bytes.
        size: u32,
        /// BLAKE3 of the message.
        hash: [u8; HASH_BYTES],
    },
}

impl Item {
    /// Returns the bytes of the event that this item holds.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Message(text) | Self::Parts { text, .. } => text.len(),
            Self::Reference { .. } => 0,
        }
    }

    /// Returns whether the item holds the event and not just a reference to it.
    pub fn is_inline(&self) -> bool {
        !matches!(self, Self::Reference { .. })
    }

    /// Returns the detail and the tail, if the event is stored as parts.
    pub fn parts(&self) -> Option<(&[u8], &[u8])> {
        match self {
            Self::Parts { text, tail } => Some(text.split_at(*tail)),
            _ => None,
        }
    }
}

/// A decoded batch whose layout and signature are valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opened {
    /// The batch's header.
    pub header: Header,
    /// The events from `header.first` on; none in a head.
    pub items: Vec<Item>,
}

impl Opened {
    /// Returns the memory that the batch uses.
    fn bytes(&self) -> usize {
        let texts: usize = self.items.iter().map(Item::bytes).sum();
        size_of::<Self>() + self.items.len() * size_of::<Item>() + texts
    }
}

/// The most parsed keys, of 200 bytes each, in a [`BatchCache`]. This exceeds the number of concurrent publishers.
const MAX_CACHED_KEYS: usize = 256;

/// The hashes of verified batches in each of a [`BatchCache`]'s two generations. This covers the batches in flight in
/// all swarms of a process.
const MAX_VERIFIED_HASHES: usize = 512;

/// The limits on the decoded batches in a [`BatchCache`], in bytes and in number: about one second of a flood.
const MAX_CACHED_BYTES: usize = 2 * 1024 * 1024;
const MAX_CACHED_BATCHES: usize = 64;

/// A decoded batch that was received more than once.
#[derive(Debug)]
struct CachedBatch {
    hash: [u8; HASH_BYTES],
    topic: String,
    opened: Arc<Opened>,
    bytes: usize,
}

/// Caches verification work. All swarms of a process share one, because its spokes receive the same batches.
#[derive(Debug, Default)]
pub struct BatchCache {
    /// Parsed public keys. Parsing one takes a tenth of a signature check, and a batch needs its signer's key twice and
    /// its publisher's once.
    keys: HashMap<[u8; HASH_BYTES], VerifyingKey>,
    /// The hashes of verified batches, including their signatures, so equal hashes imply the same result.
    verified: HashSet<[u8; HASH_BYTES]>,
    older: HashSet<[u8; HASH_BYTES]>,
    /// The decoded batches, newest last.
    batches: VecDeque<CachedBatch>,
    /// The memory that the decoded batches use.
    bytes: usize,
}

impl BatchCache {
    /// Returns the parsed key, or `None` if the bytes are not a valid key.
    fn parsed_key(&mut self, bytes: [u8; HASH_BYTES]) -> Option<VerifyingKey> {
        if let Some(key) = self.keys.get(&bytes) {
            return Some(*key);
        }
        let key = VerifyingKey::from_bytes(&bytes).ok()?;
        if self.keys.len() >= MAX_CACHED_KEYS {
            self.keys.clear();
        }
        self.keys.insert(bytes, key);
        Some(key)
    }

    /// Returns whether the signature of the batch with this hash is known to be valid.
    pub fn is_verified(&self, hash: &[u8; HASH_BYTES]) -> bool {
        self.verified.contains(hash) || self.older.contains(hash)
    }

    /// Records that the signature of the batch with this hash is valid.
    pub fn mark_verified(&mut self, hash: [u8; HASH_BYTES]) {
        if self.verified.len() >= MAX_VERIFIED_HASHES {
            self.older = std::mem::take(&mut self.verified);
        }
        self.verified.insert(hash);
    }

    /// Returns the cached batch with this topic and hash. It has been fully verified.
    pub fn get(&self, topic: &str, hash: &[u8; HASH_BYTES]) -> Option<Arc<Opened>> {
        let mut newest_first = self.batches.iter().rev();
        let found = newest_first.find(|entry| entry.hash == *hash && entry.topic == topic)?;
        Some(found.opened.clone())
    }

    /// Caches a decoded batch for the other swarms of the process, and evicts the oldest if necessary.
    pub fn insert(&mut self, topic: &str, hash: [u8; HASH_BYTES], opened: Arc<Opened>) {
        let bytes = opened.bytes();
        self.bytes += bytes;
        self.batches.push_back(CachedBatch {
            hash,
            topic: topic.into(),
            opened,
            bytes,
        });
        let full = |(batches, bytes)| batches > MAX_CACHED_BATCHES || bytes > MAX_CACHED_BYTES;
        while full(self.usage()) {
            self.bytes -= self.batches.pop_front().map_or(0, |oldest| oldest.bytes);
        }
    }

    /// Returns the number of cached batches and their bytes.
    pub fn usage(&self) -> (usize, usize) {
        (self.batches.len(), self.bytes)
    }
}

/// Decodes and verifies a batch of `topic`. It never panics, whatever the input. It allocates at most 64 times the
/// input's size (for tiny templated events), and at most 10 times before the signature has been verified.
pub fn open(topic: &str, data: &[u8]) -> Result<Opened, Fault> {
    open_vouched(topic, data, &mut BatchCache::default(), |_| false)
}

/// Does the same as [`open`], but skips the signature check if `vouched` returns true. That is correct if these bytes
/// were verified before, or a later verified batch of the same signer carries their hash.
pub fn open_vouched(
    topic: &str,
    data: &[u8],
    cache: &mut BatchCache,
    vouched: impl FnOnce(&PublicKey) -> bool,
) -> Result<Opened, Fault> {
    let Some((body, signature)) = data.split_last_chunk::<SIGNATURE_BYTES>() else {
        return Err(Fault::Malformed("the batch is truncated"));
    };
    let mut reader = Reader(body);
    let (header, signer) = reader.header(cache)?;
    if reader.topic()? != topic.as_bytes() {
        return Err(Fault::WrongTopic);
    }
    let forms = reader.forms(&header)?;
    if !vouched(&header.signer) {
        let signed = [CONTEXT, body].concat();
        signer
            .verify_strict(&signed, &Signature::from_bytes(signature))
            .map_err(|_| Fault::BadSignature)?;
    }
    let items = items(topic, &header, &forms)?;
    Ok(Opened { header, items })
}

/// Validates the events and copies them into one shared buffer. Sharing is safe because the inbox takes and soon
/// releases all of them together.
fn items(topic: &str, header: &Header, forms: &[Form<'_>]) -> Result<Vec<Item>, Fault> {
    let template = template(topic, header);
    let mut out = Vec::with_capacity(forms.iter().map(Form::bytes).sum());
    let mut cuts = Vec::with_capacity(forms.len());
    for (seq, form) in (header.first..).zip(forms) {
        let start = out.len();
        let mut tail_at = None;
        match form {
            Form::Templated { detail, tail } if event::are_safe_parts(detail, tail) => {
                out.extend_from_slice(detail);
                out.extend_from_slice(tail);
                tail_at = Some(detail.len());
            }
            Form::Raw(message) => out.extend_from_slice(message),
            Form::Templated { detail, tail } => template.join(&mut out, detail, seq, tail),
            Form::Reference { .. } => {}
        }
        let whole = tail_at.is_none() && !matches!(form, Form::Reference { .. });
        if whole && !template.matches(&out[start..], seq) {
            return Err(Fault::Malformed(
                "an event contradicts the header of its batch",
            ));
        }
        cuts.push((out.len() - start, tail_at));
    }
    let mut rest = Bytes::from(out);
    let mut cut = |(form, (size, tail)): (&Form<'_>, (usize, Option<usize>))| {
        let text = rest.split_to(size);
        match (form, tail) {
            (Form::Reference { size, hash }, _) => Item::Reference {
                size: *size,
                hash: *hash,
            },
            (_, Some(tail)) => Item::Parts { text, tail },
            _ => Item::Message(text),
        }
    };
    Ok(forms.iter().zip(cuts).map(&mut cut).collect())
}

/// Returns the template that restores whole messages from the parts in a batch.
pub fn template(topic: &str, header: &Header) -> Template {
    Template::new(
        topic,
        header.publisher.to_string(),
        format_epoch(header.epoch),
    )
}

/// A cursor over the unread part of a batch's signed bytes.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], Fault> {
        let (taken, rest) = self
            .0
            .split_at_checked(count)
            .ok_or(Fault::Malformed("the batch is truncated"))?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        let (taken, rest) = self
            .0
            .split_first_chunk()
            .ok_or(Fault::Malformed("the batch is truncated"))?;
        self.0 = rest;
        Ok(*taken)
    }

    fn length<const N: usize>(&mut self) -> Result<usize, Fault> {
        let bytes = self.array::<N>()?;
        // N is at most 4: no target that iroh builds for has a smaller usize.
        Ok(bytes
            .iter()
            .fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
    }

    fn number(&mut self) -> Result<u64, Fault> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    fn key(&mut self, cache: &mut BatchCache) -> Result<VerifyingKey, Fault> {
        cache.parsed_key(self.array()?).ok_or(Fault::Malformed(
            "the signer or publisher is not a valid key",
        ))
    }

    /// Reads the header, and returns it with the signer's parsed key.
    fn header(&mut self, cache: &mut BatchCache) -> Result<(Header, VerifyingKey), Fault> {
        if self.array()? != [VERSION] {
            return Err(Fault::Malformed("the batch version is not 1"));
        }
        let kind = match self.array()? {
            [0] => Kind::Events,
            [1] => Kind::Head,
            _ => return Err(Fault::Malformed("the batch kind is unknown")),
        };
        let signer = self.key(cache)?;
        let header = Header {
            kind,
            signer: PublicKey::from_verifying_key(signer),
            publisher: PublicKey::from_verifying_key(self.key(cache)?),
            epoch: self.number()?,
            first: self.number()?,
            started: self.number()?,
            previous: self.array()?,
        };
        Ok((header, signer))
    }

    fn topic(&mut self) -> Result<&'a [u8], Fault> {
        let length = self.length::<1>()?;
        self.take(length)
    }

    fn forms(&mut self, header: &Header) -> Result<Vec<Form<'a>>, Fault> {
        let count = self.length::<2>()?;
        let last = header.first.checked_add(count.saturating_sub(1) as u64);
        let valid = match header.kind {
            Kind::Events => count > 0 && header.first > 0,
            Kind::Head => count == 0,
        };
        if !valid || last.is_none_or(|last| last > MAX_SEQ) {
            return Err(Fault::Malformed(
                "the event count or sequence numbers are invalid",
            ));
        }
        if count > self.0.len() / RAW_BYTES {
            return Err(Fault::Malformed("the batch is truncated"));
        }
        let mut forms = Vec::with_capacity(count);
        for _ in 0..count {
            forms.push(self.form()?);
        }
        if !self.0.is_empty() {
            return Err(Fault::Malformed(
                "the batch has trailing bytes after its events",
            ));
        }
        Ok(forms)
    }

    fn form(&mut self) -> Result<Form<'a>, Fault> {
        match self.array()? {
            [RAW] => {
                let length = self.length::<4>()?;
                Ok(Form::Raw(self.take(length)?))
            }
            [TEMPLATED] => {
                let length = self.length::<4>()?;
                let detail = self.take(length)?;
                let length = self.length::<2>()?;
                Ok(Form::Templated {
                    detail,
                    tail: self.take(length)?,
                })
            }
            [REFERENCE] => Ok(Form::Reference {
                size: u32::from_be_bytes(self.array()?),
                hash: self.array()?,
            }),
            _ => Err(Fault::Malformed("an event's form is unknown")),
        }
    }
}
