//! Builds and signs batches, version 1. A batch is one gossip message with consecutive events of one publisher, or a
//! head, which carries only the latest sequence number. `verify.rs` decodes them. All numbers are big-endian.
//!
//! ```text
//! 1 version   1 kind   32 signer   32 publisher   8 epoch   8 first seq (head: the latest)   8 started
//! 32 BLAKE3 of the signer's previous batch of this kind    1 topic length, the topic   2 count
//! count times: 1 form, then  0: 4 length, the message    1: 4 length, the detail, 2 length, the tail (event.rs)
//!                            2: 4 size, 32 BLAKE3 of a message that fits no batch
//! 64 Ed25519 by the signer over "iroh-broker batch v1\0" and all of the above
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use iroh::{PublicKey, SecretKey};

use crate::wire::event::Template;

pub(crate) const VERSION: u8 = 1;
pub(crate) const CONTEXT: &[u8] = b"iroh-broker batch v1\0";
/// The highest sequence number. JSON readers keep integers exact up to this value.
pub const MAX_SEQ: u64 = (1 << 53) - 1;
const MAX_TOPIC_BYTES: usize = 255;
pub(crate) const HASH_BYTES: usize = 32;
pub(crate) const SIGNATURE_BYTES: usize = 64;
const EPOCH_DIGITS: usize = 16;

const SIGNER_AT: usize = 2;
const PREVIOUS_AT: usize = SIGNER_AT + 2 * HASH_BYTES + 3 * 8;
/// The length of the header up to the topic's bytes.
const FIXED_HEADER_BYTES: usize = PREVIOUS_AT + HASH_BYTES + 1;

pub(crate) const RAW: u8 = 0;
pub(crate) const TEMPLATED: u8 = 1;
pub(crate) const REFERENCE: u8 = 2;
pub(crate) const RAW_BYTES: usize = 1 + 4;
const TEMPLATED_BYTES: usize = 1 + 4 + 2;
const REFERENCE_BYTES: usize = 1 + 4 + HASH_BYTES;

/// Returns the size of the largest batch that fits a gossip message of `message_bytes`, over any number of hops.
///
/// iroh-gossip encodes a message with postcard: the layer and the kind (1 byte each), the id (32), the content's length
/// (a varint), the content, the scope (1) and its round (a u16 varint that grows with the hops, 3 at most). A message
/// of exactly `message_bytes` already ends the connection. At 4,096 that leaves 4,055 (4,057 while the round is below
/// 128).
pub const fn max_payload_bytes(message_bytes: usize) -> usize {
    let length = if message_bytes <= 1 << 14 { 2 } else { 3 };
    message_bytes.saturating_sub(1 + 1 + 32 + length + 1 + 3 + 1)
}

/// Returns the BLAKE3 hash of the data.
pub fn hash(data: &[u8]) -> [u8; HASH_BYTES] {
    blake3::hash(data).into()
}

/// Formats an epoch as it is written in JSON: 16 lower-case hex digits.
pub fn format_epoch(epoch: u64) -> String {
    format!("{epoch:016x}")
}

/// Parses an epoch. Only 16 lower-case hex digits are accepted, so that formatting it gives the same text back.
pub fn parse_epoch(text: &str) -> Option<u64> {
    let digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    (text.len() == EPOCH_DIGITS && text.bytes().all(digit))
        .then(|| u64::from_str_radix(text, 16).ok())
        .flatten()
}

/// The kind of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Consecutive events.
    Events,
    /// Only the latest sequence number.
    Head,
}

/// The fields of a batch that precede its events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The NodeId that signed the batch.
    pub signer: PublicKey,
    /// The NodeId that published the events.
    pub publisher: PublicKey,
    /// The publisher's epoch.
    pub epoch: u64,
    /// The sequence number of the first event. In a head, the latest sequence number, or 0 if there is none yet.
    pub first: u64,
    /// The signer's clock, in milliseconds, when it began its chain of batches for this epoch.
    pub started: u64,
    /// The hash of the signer's previous batch of this kind in the chain (`chain.rs`); zeros in the first.
    pub previous: [u8; HASH_BYTES],
    /// Whether the batch holds events or is a head.
    pub kind: Kind,
}

/// The result of [`Builder::push`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Push {
    /// The event was added.
    Added,
    /// The event was not added. Finish this batch; an empty one will accept the event.
    Full,
}

/// Builds one batch of events.
#[derive(Debug)]
pub struct Builder {
    /// The batch so far, preceded by the signing context.
    out: BytesMut,
    template: Template,
    first: u64,
    count: u16,
    references: u16,
    limit: usize,
    count_at: usize,
}

impl Builder {
    /// Starts an empty batch of at most `limit` bytes whose first event has the sequence number `first`. Returns `None`
    /// if the topic exceeds 255 bytes, the limit has no space even for a reference, or `first` is out of range.
    pub fn new(
        topic: &str,
        publisher: PublicKey,
        epoch: u64,
        started: u64,
        first: u64,
        limit: usize,
    ) -> Option<Self> {
        let min_limit = FIXED_HEADER_BYTES + topic.len() + 2 + REFERENCE_BYTES + SIGNATURE_BYTES;
        if topic.len() > MAX_TOPIC_BYTES || limit < min_limit || !(1..=MAX_SEQ).contains(&first) {
            return None;
        }
        let out = begin(topic, Kind::Events, publisher, epoch, started, first, limit);
        Some(Self {
            count_at: out.len() - 2,
            out,
            template: Template::new(topic, publisher.to_string(), format_epoch(epoch)),
            first,
            count: 0,
            references: 0,
            limit: limit + CONTEXT.len() - SIGNATURE_BYTES,
        })
    }

    /// Adds a whole JSON message as the event [`Self::next_seq`]. It is added as a reference if it fits no batch, or if
    /// its own fields contradict the batch, in which case receivers would reject it.
    pub fn push(&mut self, message: &[u8]) -> Push {
        let seq = self.next_seq();
        if self.count == u16::MAX || seq > MAX_SEQ {
            return Push::Full;
        }
        let added = match self.inline(message, seq) {
            Some(form) => self.has_space(form.bytes()) && self.write(form),
            None => self.has_space(REFERENCE_BYTES) && self.write_reference(message),
        };
        if !added {
            return Push::Full;
        }
        self.count += 1;
        Push::Added
    }

    /// Returns whether the message, as event [`Self::next_seq`], fits an empty batch without becoming a reference.
    pub fn fits_inline(&self, message: &[u8]) -> bool {
        self.inline(message, self.next_seq()).is_some()
    }

    /// Returns the shortest form that holds the whole event, or `None` if it must become a reference.
    fn inline<'a>(&self, message: &'a [u8], seq: u64) -> Option<Form<'a>> {
        let form = match self.template.split(message, seq) {
            Some((detail, tail)) if tail.len() <= usize::from(u16::MAX) => Form::Templated {
                detail: &message[detail],
                tail: &message[tail],
            },
            _ => Form::Raw(message),
        };
        let fits = self.count_at + 2 + form.bytes() <= self.limit;
        (fits && self.template.matches(message, seq)).then_some(form)
    }

    fn has_space(&self, bytes: usize) -> bool {
        self.out.len() + bytes <= self.limit
    }

    // The casts below are safe: the lengths are below the limit, which is far below u32::MAX.
    fn write(&mut self, form: Form<'_>) -> bool {
        match form {
            Form::Raw(message) => {
                self.out.put_u8(RAW);
                self.out.put_u32(message.len() as u32);
                self.out.put_slice(message);
            }
            Form::Templated { detail, tail } => {
                self.out.put_u8(TEMPLATED);
                self.out.put_u32(detail.len() as u32);
                self.out.put_slice(detail);
                self.out.put_u16(tail.len() as u16);
                self.out.put_slice(tail);
            }
            Form::Reference { size, hash } => {
                self.out.put_u8(REFERENCE);
                self.out.put_u32(size);
                self.out.put_slice(&hash);
            }
        }
        true
    }

    fn write_reference(&mut self, message: &[u8]) -> bool {
        self.references += 1;
        self.write(Form::Reference {
            size: u32::try_from(message.len()).unwrap_or(u32::MAX),
            hash: hash(message),
        })
    }

    /// Returns the number of events in the batch.
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns the number of events that were added as references.
    pub fn references(&self) -> usize {
        usize::from(self.references)
    }

    /// Returns the sequence number of the event that [`Self::push`] takes next.
    pub fn next_seq(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    /// Signs the batch and returns its bytes. Receivers reject a batch without events.
    pub fn finish(mut self, secret: &SecretKey, previous: [u8; HASH_BYTES]) -> Bytes {
        self.out[self.count_at..self.count_at + 2].copy_from_slice(&self.count.to_be_bytes());
        seal(self.out, secret, previous)
    }
}

/// Builds a signed head with the latest sequence number of a publisher's epoch (0 if there is none yet).
///
/// iroh-gossip deduplicates equal messages, so `previous` must differ in each head; `OutgoingChains` in `chain.rs`
/// ensures that. Returns `None` if the topic is too long or `seq` is out of range.
pub fn head(
    topic: &str,
    secret: &SecretKey,
    publisher: PublicKey,
    epoch: u64,
    started: u64,
    seq: u64,
    previous: [u8; HASH_BYTES],
) -> Option<Bytes> {
    (topic.len() <= MAX_TOPIC_BYTES && seq <= MAX_SEQ).then(|| {
        let size = FIXED_HEADER_BYTES + topic.len() + 2 + SIGNATURE_BYTES;
        let out = begin(topic, Kind::Head, publisher, epoch, started, seq, size);
        seal(out, secret, previous)
    })
}

/// Writes the header with a count of 0, and with zeros for the signer and previous hash, which [`seal`] fills in.
fn begin(
    topic: &str,
    kind: Kind,
    publisher: PublicKey,
    epoch: u64,
    started: u64,
    first: u64,
    size: usize,
) -> BytesMut {
    let mut out = BytesMut::with_capacity(CONTEXT.len() + size);
    out.put_slice(CONTEXT);
    out.put_u8(VERSION);
    out.put_u8(kind as u8);
    out.put_bytes(0, HASH_BYTES);
    out.put_slice(publisher.as_bytes());
    out.put_u64(epoch);
    out.put_u64(first);
    out.put_u64(started);
    out.put_bytes(0, HASH_BYTES);
    // Both callers have checked that the length is at most 255.
    out.put_u8(topic.len() as u8);
    out.put_slice(topic.as_bytes());
    out.put_u16(0);
    out
}

fn seal(mut out: BytesMut, secret: &SecretKey, previous: [u8; HASH_BYTES]) -> Bytes {
    let signer_at = CONTEXT.len() + SIGNER_AT;
    out[signer_at..signer_at + HASH_BYTES].copy_from_slice(secret.public().as_bytes());
    let previous_at = CONTEXT.len() + PREVIOUS_AT;
    out[previous_at..previous_at + HASH_BYTES].copy_from_slice(&previous);
    let signature = secret.sign(&out);
    out.put_slice(&signature.to_bytes());
    // Copy to an exact-size buffer: batches are cached, and `out` has the capacity of a full batch.
    Bytes::copy_from_slice(&out[CONTEXT.len()..])
}

/// The encoding of one event within a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Form<'a> {
    Raw(&'a [u8]),
    Templated { detail: &'a [u8], tail: &'a [u8] },
    Reference { size: u32, hash: [u8; HASH_BYTES] },
}

impl Form<'_> {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Raw(message) => RAW_BYTES + message.len(),
            Self::Templated { detail, tail } => TEMPLATED_BYTES + detail.len() + tail.len(),
            Self::Reference { .. } => REFERENCE_BYTES,
        }
    }
}
