//! The send queue of one connection: two bounded lanes with different priorities.

use std::collections::VecDeque;
use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};

use crate::wire::{bundle, frame};

/// The high-priority lane, for calls, replies and registrations.
pub const CALLS: usize = 0;
/// The low-priority lane, for topic events. It is written only while `CALLS` is empty.
pub const TOPICS: usize = 1;
/// The queue of events that have left `TOPICS` and wait for the send window (see [`Outbox::hold`]).
const HELD: usize = 2;

/// The bytes of events that are handed to QUIC in one write, if the send window allows as many. A write ends at the next
/// frame boundary.
pub const TOPICS_WRITE_BYTES: usize = 64 * 1024;

/// A lane's tail buffer becomes a chunk at this size, so that its memory is freed soon after it is sent.
const MAX_TAIL_BYTES: usize = 32 * 1024;

/// Shared chunks below this size are copied into the tail and not queued by reference. Copying 1 KiB costs less than a
/// reference count, a queue entry and a segment in QUIC's send buffer, and many tiny entries would use more memory than
/// the lane's limit.
const MIN_SHARED_CHUNK_BYTES: usize = 1024;

/// The result of adding frames to a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Push {
    /// The frames were queued.
    Queued,
    /// The lane is full. [`Outbox::mark_written`] reports when it has capacity again.
    Full,
}

/// Frames that were taken from a lane for one write to QUIC.
#[derive(Debug, Default)]
pub struct Batch {
    /// Whole frames, in order.
    pub chunks: Vec<Bytes>,
    /// The lane they came from.
    pub lane: usize,
    bytes: usize,
    frames: usize,
}

impl Batch {
    /// Returns the number of frames.
    pub fn frames(&self) -> u64 {
        self.frames as u64
    }

    /// Returns the number of bytes, including frame headers.
    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }
}

/// Frames encoded once, to be queued on many connections.
#[derive(Debug)]
pub struct SharedFrames {
    chunks: Vec<(Bytes, usize)>,
    bytes: usize,
    compressed: OnceLock<Box<Self>>,
}

impl SharedFrames {
    /// Encodes the payloads into chunks that end at frame boundaries.
    pub fn encode<'a>(payloads: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut chunks = Vec::new();
        let (mut open, mut frames) = (BytesMut::new(), 0);
        for payload in payloads {
            frame::encode(&mut open, payload);
            frames += 1;
            if open.len() >= MAX_TAIL_BYTES {
                chunks.push((open.split().freeze(), frames));
                frames = 0;
            }
        }
        if !open.is_empty() {
            chunks.push((open.freeze(), frames));
        }
        Self::of(chunks)
    }

    fn of(chunks: Vec<(Bytes, usize)>) -> Self {
        Self {
            bytes: chunks.iter().map(|(chunk, _)| chunk.len()).sum(),
            chunks,
            compressed: OnceLock::new(),
        }
    }

    /// Returns the number of bytes, including frame headers.
    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Returns the same frames in bundles, as far as those are smaller. Only the first call compresses.
    pub fn compressed(&self) -> &Self {
        self.compressed.get_or_init(|| {
            let mut chunks = Vec::new();
            for mut rest in self.chunks.iter().map(|(chunk, _)| chunk.clone()) {
                while !rest.is_empty() {
                    let (end, frames) = frame::boundary(&rest, bundle::BUNDLE_BYTES);
                    let plain = rest.split_to(end);
                    chunks.push((bundle::pack(&plain).unwrap_or(plain), frames));
                }
            }
            Box::new(Self::of(chunks))
        })
    }
}

#[derive(Debug)]
struct Lane {
    chunks: VecDeque<(Bytes, usize)>,
    tail: BytesMut,
    tail_frames: usize,
    /// The bytes that count against the limit: those queued, and those taken but not yet written.
    bytes: usize,
    frames: usize,
    limit: usize,
    refused: bool,
}

impl Lane {
    fn new(limit: usize) -> Self {
        Self {
            chunks: VecDeque::new(),
            tail: BytesMut::new(),
            tail_frames: 0,
            bytes: 0,
            frames: 0,
            limit,
            refused: false,
        }
    }

    /// Returns whether `bytes` fit, and records a refusal. An empty lane accepts any size; otherwise a payload above
    /// the limit could never be sent.
    fn admits(&mut self, bytes: usize) -> bool {
        let fits = self.bytes == 0 || self.bytes + bytes <= self.limit;
        self.refused |= !fits;
        fits
    }

    fn seal(&mut self) {
        if !self.tail.is_empty() {
            let frames = std::mem::take(&mut self.tail_frames);
            self.chunks
                .push_back((std::mem::take(&mut self.tail).freeze(), frames));
        }
    }

    fn count(&mut self, bytes: usize, frames: usize) {
        self.bytes += bytes;
        self.frames += frames;
        if self.tail.len() >= MAX_TAIL_BYTES {
            self.seal();
        }
    }

    fn append(&mut self, chunk: &Bytes, frames: usize) {
        if chunk.len() < MIN_SHARED_CHUNK_BYTES {
            self.tail.extend_from_slice(chunk);
            self.tail_frames += frames;
        } else {
            self.seal();
            self.chunks.push_back((chunk.clone(), frames));
        }
        self.count(chunk.len(), frames);
    }

    /// Removes the oldest chunk, or its start up to the first frame boundary at or after `at_least`.
    fn pop(&mut self, at_least: usize) -> Option<(Bytes, usize)> {
        if self.chunks.is_empty() {
            let frames = std::mem::take(&mut self.tail_frames);
            let tail = std::mem::take(&mut self.tail);
            if tail.len() <= at_least {
                return (!tail.is_empty()).then(|| (tail.freeze(), frames));
            }
            self.chunks.push_back((tail.freeze(), frames));
        }
        let (chunk, count) = self.chunks.front_mut()?;
        if chunk.len() > at_least {
            let (end, frames) = frame::boundary(chunk, at_least);
            if end < chunk.len() {
                *count -= frames;
                return Some((chunk.split_to(end), frames));
            }
        }
        let whole = self.chunks.pop_front();
        if self.chunks.is_empty() {
            // An idle connection must not keep the queue's allocation from its last burst.
            self.chunks = VecDeque::new();
        }
        whole
    }

    fn take(&mut self, at_least: usize) -> (Vec<Bytes>, usize, usize) {
        let (mut chunks, mut bytes, mut frames) = (Vec::new(), 0, 0);
        while bytes < at_least
            && let Some((chunk, count)) = self.pop(at_least - bytes)
        {
            bytes += chunk.len();
            frames += count;
            chunks.push(chunk);
        }
        (chunks, bytes, frames)
    }

    /// Returns true, once, when a lane that has refused a push is at most half full.
    fn has_drained(&mut self) -> bool {
        let drained = self.refused && self.bytes <= self.limit / 2;
        self.refused &= !drained;
        drained
    }
}

/// Both lanes of one connection.
#[derive(Debug)]
pub struct Outbox {
    lanes: [Lane; 3],
    /// Whether the connection is closing. `CALLS` and held events are still written, `TOPICS` is not, and new frames are
    /// refused.
    pub closing: bool,
}

impl Outbox {
    /// Creates empty lanes with these limits in bytes.
    pub fn new(calls_limit: usize, topics_limit: usize) -> Self {
        Self {
            lanes: [
                Lane::new(calls_limit),
                Lane::new(topics_limit),
                Lane::new(0),
            ],
            closing: false,
        }
    }

    /// Queues payloads, all or none.
    pub fn push<'a>(
        &mut self,
        lane: usize,
        payloads: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Push {
        let (mut bytes, mut frames) = (0, 0);
        for payload in payloads.clone() {
            bytes += frame::HEADER_BYTES + payload.len();
            frames += 1;
        }
        let lane = &mut self.lanes[lane];
        if !lane.admits(bytes) {
            return Push::Full;
        }
        lane.tail.reserve(bytes);
        for payload in payloads {
            frame::encode(&mut lane.tail, payload);
        }
        lane.tail_frames += frames;
        lane.count(bytes, frames);
        Push::Queued
    }

    /// Queues shared frames, all or none.
    pub fn push_shared(&mut self, lane: usize, shared: &SharedFrames) -> Push {
        let lane = &mut self.lanes[lane];
        if !lane.admits(shared.bytes) {
            return Push::Full;
        }
        for (chunk, frames) in &shared.chunks {
            lane.append(chunk, *frames);
        }
        Push::Queued
    }

    /// Takes all of `CALLS` for writing. The frames count against the lane's limit until [`Self::mark_written`].
    pub fn take_calls(&mut self) -> Option<Batch> {
        self.take(CALLS, usize::MAX)
    }

    /// Takes the oldest events for writing, up to the first frame boundary at or after `bytes` or
    /// [`TOPICS_WRITE_BYTES`]. They count against their limit until [`Self::mark_written`].
    pub fn take_events(&mut self, bytes: usize) -> Option<Batch> {
        let bytes = bytes.min(TOPICS_WRITE_BYTES);
        if !self.closing {
            if self.lanes[HELD].bytes == 0 {
                return self.take(TOPICS, bytes);
            }
            self.fill_held(bytes);
        }
        self.take(HELD, bytes)
    }

    fn take(&mut self, lane: usize, at_least: usize) -> Option<Batch> {
        let (chunks, bytes, frames) = self.lanes[lane].take(at_least);
        (!chunks.is_empty()).then_some(Batch {
            chunks,
            lane,
            bytes,
            frames,
        })
    }

    /// Moves events that the send window does not admit yet out of `TOPICS`, until `limit` bytes are held. They take
    /// the place of QUIC's send buffer, so a connection accepts as much on a slow link as on a fast one. Returns true
    /// if `TOPICS` had refused a push and is now at most half full.
    pub fn hold(&mut self, limit: usize) -> bool {
        self.fill_held(limit);
        self.lanes[TOPICS].has_drained()
    }

    fn fill_held(&mut self, limit: usize) {
        let [_, topics, held] = &mut self.lanes;
        while held.bytes < limit
            && let Some((chunk, frames)) = topics.pop(limit - held.bytes)
        {
            topics.bytes -= chunk.len();
            topics.frames -= frames;
            held.append(&chunk, frames);
        }
    }

    /// Releases a batch that QUIC has accepted. Returns true if its lane had refused a push and is now at most half
    /// full.
    pub fn mark_written(&mut self, batch: &Batch) -> bool {
        let lane = &mut self.lanes[batch.lane];
        lane.bytes -= batch.bytes;
        lane.frames -= batch.frames;
        let source = if batch.lane == CALLS { CALLS } else { TOPICS };
        self.lanes[source].has_drained()
    }

    /// Returns the bytes of events that are still to be written.
    pub fn event_bytes(&self) -> usize {
        let [_, topics, held] = &self.lanes;
        held.bytes + if self.closing { 0 } else { topics.bytes }
    }

    /// Returns the bytes that QUIC has not accepted yet, including held events.
    pub fn unwritten(&self) -> usize {
        self.lanes.iter().map(|lane| lane.bytes).sum()
    }

    /// Returns the queued bytes and frames of both lanes together, without held events.
    pub fn queued(&self) -> (usize, usize) {
        let [calls, topics, _] = &self.lanes;
        (calls.bytes + topics.bytes, calls.frames + topics.frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(outbox: &mut Outbox, lane: usize, payloads: &[&[u8]]) -> Push {
        outbox.push(lane, payloads.iter().copied())
    }

    fn take(outbox: &mut Outbox) -> Option<Batch> {
        outbox
            .take_calls()
            .or_else(|| outbox.take_events(usize::MAX))
    }

    fn flat(batch: &Batch) -> Vec<u8> {
        batch.chunks.concat()
    }

    #[test]
    fn calls_go_before_topics() {
        let mut outbox = Outbox::new(100, 100);
        push(&mut outbox, TOPICS, &[b"t"]);
        push(&mut outbox, CALLS, &[b"c"]);
        assert_eq!(flat(&take(&mut outbox).unwrap()), b"\0\0\0\x01c");
        assert_eq!(flat(&take(&mut outbox).unwrap()), b"\0\0\0\x01t");
        assert!(take(&mut outbox).is_none());
    }

    #[test]
    fn a_batch_counts_until_it_is_written_and_capacity_is_reported_once() {
        let mut outbox = Outbox::new(10, 10);
        assert_eq!(push(&mut outbox, CALLS, &[b"123456"]), Push::Queued);
        assert_eq!(push(&mut outbox, CALLS, &[b"1"]), Push::Full);
        let batch = take(&mut outbox).unwrap();
        assert_eq!(push(&mut outbox, CALLS, &[b"1"]), Push::Full);
        assert!(outbox.mark_written(&batch));
        assert_eq!(outbox.queued(), (0, 0));
        assert_eq!(push(&mut outbox, CALLS, &[b"1"]), Push::Queued);
        let batch = take(&mut outbox).unwrap();
        assert!(!outbox.mark_written(&batch));
    }

    #[test]
    fn an_empty_lane_accepts_a_payload_above_its_limit() {
        let mut outbox = Outbox::new(10, 10);
        assert_eq!(push(&mut outbox, TOPICS, &[&[0; 50]]), Push::Queued);
        assert_eq!(push(&mut outbox, TOPICS, &[b"1"]), Push::Full);
    }

    #[test]
    fn a_write_of_topics_ends_at_a_frame_boundary_near_its_size() {
        let mut outbox = Outbox::new(0, 1 << 20);
        for _ in 0..100 {
            push(&mut outbox, TOPICS, &[&[1; 5000]]);
        }
        let mut total = 0;
        while let Some(batch) = take(&mut outbox) {
            assert!(batch.bytes < TOPICS_WRITE_BYTES + 5004);
            assert_eq!(batch.bytes % 5004, 0);
            total += batch.frames;
            outbox.mark_written(&batch);
        }
        assert_eq!(total, 100);
    }

    #[test]
    fn shared_frames_keep_their_order() {
        let mut outbox = Outbox::new(0, 1 << 20);
        let large = SharedFrames::encode([&[9u8; 2000][..]].into_iter());
        let small = SharedFrames::encode([&b"s"[..], b"u"].into_iter());
        push(&mut outbox, TOPICS, &[b"a"]);
        outbox.push_shared(TOPICS, &small);
        outbox.push_shared(TOPICS, &large);
        outbox.push_shared(TOPICS, &small);
        let batch = take(&mut outbox).unwrap();
        let mut decoder = frame::Decoder::new(5000);
        decoder.feed(&flat(&batch));
        let mut sizes = Vec::new();
        while let Some(payload) = decoder.next_frame().unwrap() {
            sizes.push(payload.len());
        }
        assert_eq!(sizes, [1, 1, 1, 2000, 1, 1]);
        assert_eq!(batch.frames, 6);
    }

    #[test]
    fn a_small_window_cuts_a_chunk_at_the_next_frame_boundary() {
        let mut outbox = Outbox::new(0, 1 << 20);
        let shared = SharedFrames::encode([&[1u8; 996][..]; 20].into_iter());
        outbox.push_shared(TOPICS, &shared);
        for (window, frames) in [(1, 1), (2000, 2), (2001, 3), (usize::MAX, 14)] {
            let batch = outbox.take_events(window).unwrap();
            assert_eq!((batch.frames, flat(&batch).len()), (frames, frames * 1000));
            outbox.mark_written(&batch);
        }
        assert_eq!(outbox.queued(), (0, 0));
    }

    #[test]
    fn held_events_free_their_lane_keep_their_order_and_survive_a_close() {
        let mut outbox = Outbox::new(100, 20);
        push(&mut outbox, TOPICS, &[b"1", b"2", b"3", b"4"]);
        assert_eq!(push(&mut outbox, TOPICS, &[b"5"]), Push::Full);
        assert!(!outbox.hold(5));
        assert!(outbox.hold(15));
        assert_eq!((outbox.queued(), outbox.unwritten()), ((5, 1), 20));
        push(&mut outbox, CALLS, &[b"c"]);
        outbox.closing = true;
        assert_eq!(outbox.event_bytes(), 15);
        assert_eq!(flat(&take(&mut outbox).unwrap()), b"\0\0\0\x01c");
        let held = flat(&take(&mut outbox).unwrap());
        assert_eq!(held, b"\0\0\0\x011\0\0\0\x012\0\0\0\x013");
        assert!(take(&mut outbox).is_none());
    }

    #[test]
    fn one_write_takes_held_and_newer_events_and_reports_capacity() {
        let mut outbox = Outbox::new(0, 5);
        push(&mut outbox, TOPICS, &[b"1"]);
        outbox.hold(100);
        push(&mut outbox, TOPICS, &[b"2"]);
        assert_eq!(push(&mut outbox, TOPICS, &[b"3"]), Push::Full);
        let batch = outbox.take_events(100).unwrap();
        assert_eq!(flat(&batch), b"\0\0\0\x011\0\0\0\x012");
        assert!(outbox.mark_written(&batch));
    }

    #[test]
    fn closing_leaves_topics_behind() {
        let mut outbox = Outbox::new(100, 100);
        push(&mut outbox, TOPICS, &[b"t"]);
        push(&mut outbox, CALLS, &[b"c"]);
        outbox.closing = true;
        assert_eq!(take(&mut outbox).unwrap().lane, CALLS);
        assert!(take(&mut outbox).is_none());
    }
}
