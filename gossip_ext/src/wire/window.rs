//! Decides how many bytes of events may be in QUIC's send buffer, where a call can no longer overtake them.
//!
//! The window is what the peer acknowledges within a target delay, plus [`MIN_WINDOW`]. It is measured on tracked
//! chunks, whose acknowledgement QUIC reveals. Writes that are too small to be tracked pass freely, until QUIC's
//! statistics show a queue; then they are combined into chunks that can be tracked. See docs/decisions/0023.

use std::collections::VecDeque;
use std::time::Duration;

/// The size of the smallest chunk that noq keeps until it is acknowledged. It copies smaller ones.
pub const MIN_TRACKED_BYTES: usize = 1_453;

/// The bytes that a connection buffers beyond its lanes: those in QUIC, and those held back for the window.
pub const SEND_BUFFER_BYTES: usize = 1024 * 1024;

/// The part of the window that does not depend on the measured rate. It gives connections that share a link equal
/// shares, and keeps a connection going behind other traffic's queue.
const MIN_WINDOW: usize = 16 * 1024;

/// That part shrinks to what the connection carries in this time, but not below [`STARVED_WINDOW`]. On a small share of
/// a slow line, it would otherwise delay a call until that times out.
const LONGEST_WAIT: Duration = Duration::from_secs(2);
const STARVED_WINDOW: usize = 4 * 1024;

/// More than twice QUIC's initial congestion window. Both double with each round trip, so QUIC's is the tighter one.
const INITIAL_WINDOW: usize = 32 * 1024;

/// The bytes in flight from a hub to a spoke that downloads a file. They allow 315 Mbit/s at a round trip of 40 ms.
///
/// noq ends a connection when a stream has more than 2,048 unread packets, as it can behind a single lost one. These
/// bytes fill 1,430 of the smallest full packets, which leaves a margin for duplicates and short ones.
pub const FILE_WINDOW_BYTES: usize = 1536 * 1024;

/// Above QUIC's own send buffer, so that the window never limits a fast link.
const MAX_WINDOW: usize = 2 * SEND_BUFFER_BYTES;

/// The time that a chunk may take to be acknowledged, in addition to two round trips of the idle path.
const QUEUE_DELAY: Duration = Duration::from_millis(300);

/// The largest size into which chunks are cut, so that progress within a large frame is visible on a slow link.
const MAX_PIECE_BYTES: usize = 16 * 1024;

/// QUIC's statistics are read once for this many bytes of untracked events.
const CHECK_INTERVAL_BYTES: usize = 8 * 1024;

/// The payload of a full packet at QUIC's smallest MTU, rounded down.
const FULL_PACKET_BYTES: u64 = 1_100;

/// A reading of QUIC's statistics.
#[derive(Debug, Clone, Copy, Default)]
pub struct PathSample {
    /// Identifies the path in use.
    pub path: u64,
    /// The smoothed round-trip time of that path.
    pub rtt: Duration,
    /// The number of STREAM frames that the connection has sent, which is one for each packet with stream data.
    pub stream_frames: u64,
}

/// What the writer may do with the waiting events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permit {
    /// Write frames up to the first frame boundary at or after this many bytes.
    Write(usize),
    /// Wait for an acknowledgement.
    Full,
    /// Wait for more events, but no longer than until this time.
    CombineUntil(Duration),
}

/// A tracked chunk that is not known to be acknowledged.
#[derive(Debug)]
struct Chunk {
    /// The stream offset of the chunk's end.
    end: u64,
    bytes: usize,
    /// The tracked bytes in flight when the chunk was written, including its own.
    flight: usize,
    written_at: Duration,
    released: bool,
}

/// The counters at the last check for a queue of untracked writes.
#[derive(Debug, Default)]
struct Check {
    at: Duration,
    written: u64,
    stream_frames: u64,
}

/// The send window of one stream. Times are measured from any fixed instant.
#[derive(Debug)]
pub struct SendWindow {
    limit: usize,
    flight: usize,
    chunks: VecDeque<Chunk>,
    written: u64,
    acknowledged: u64,
    /// The path in use and its lowest round-trip time.
    base: Option<(u64, Duration)>,
    /// The bytes of untracked events since the last check or prompt acknowledgement.
    unchecked: usize,
    check: Check,
    /// How long a small write may wait for more events; `None` while there is no sign of a queue.
    combine_for: Option<Duration>,
    combine_until: Option<Duration>,
}

impl Default for SendWindow {
    fn default() -> Self {
        Self {
            limit: INITIAL_WINDOW,
            flight: 0,
            chunks: VecDeque::new(),
            written: 0,
            acknowledged: 0,
            base: None,
            unchecked: 0,
            check: Check::default(),
            combine_for: None,
            combine_until: None,
        }
    }
}

impl SendWindow {
    /// Decides about `waiting` bytes of events. Calls need no permit.
    pub fn permit(&mut self, now: Duration, waiting: usize) -> Permit {
        if self.flight >= self.limit {
            return Permit::Full;
        }
        if let Some(delay) = self.combine_for
            && waiting < MIN_TRACKED_BYTES
        {
            let until = *self.combine_until.get_or_insert(now + delay);
            if now < until {
                return Permit::CombineUntil(until);
            }
            self.combine_for = None;
        }
        self.combine_until = None;
        Permit::Write((self.limit - self.flight).max(MIN_TRACKED_BYTES))
    }

    /// Returns whether [`Self::on_sample`] should be called before the next permit.
    pub fn needs_sample(&self) -> bool {
        self.base.is_none() || self.flight >= self.limit || self.unchecked >= CHECK_INTERVAL_BYTES
    }

    /// Updates the path's round-trip time, and checks whether untracked writes are queueing.
    pub fn on_sample(&mut self, now: Duration, sample: PathSample) {
        let base = match self.base {
            Some((path, rtt)) if path == sample.path => rtt.min(sample.rtt),
            _ => sample.rtt,
        };
        self.base = Some((sample.path, base));
        if self.unchecked < CHECK_INTERVAL_BYTES {
            return;
        }
        let written = self.written - self.check.written;
        let packets = sample
            .stream_frames
            .saturating_sub(self.check.stream_frames);
        // QUIC fills its packets from small writes only if they wait in its buffer.
        let queued_in_quic = written >= packets * FULL_PACKET_BYTES;
        let queued_on_path = sample.rtt > base + QUEUE_DELAY / 2;
        // Less than a packet for each round trip overloads no path.
        let busy = sample.rtt.as_micros() * u128::from(written)
            >= now.saturating_sub(self.check.at).as_micros() * MIN_TRACKED_BYTES as u128;
        self.combine_for =
            (queued_on_path || (queued_in_quic && busy)).then(|| sample.rtt.min(QUEUE_DELAY));
        self.unchecked = 0;
        self.check = Check {
            at: now,
            written: self.written,
            stream_frames: sample.stream_frames,
        };
    }

    /// Returns the size of the next piece of a chunk with `bytes` left. No piece is too small to be tracked, unless the
    /// whole chunk is.
    pub fn piece(&self, bytes: usize) -> usize {
        let piece = (self.limit / 8).clamp(MIN_TRACKED_BYTES, MAX_PIECE_BYTES);
        if bytes < piece + MIN_TRACKED_BYTES {
            bytes
        } else {
            piece
        }
    }

    /// Records a chunk that is handed to QUIC. If it is tracked, returns the offset to pass to [`Self::on_released`].
    pub fn on_write(&mut self, now: Duration, bytes: usize, is_event: bool) -> Option<u64> {
        self.written += bytes as u64;
        if bytes < MIN_TRACKED_BYTES {
            self.unchecked += if is_event { bytes } else { 0 };
            return None;
        }
        self.flight += bytes;
        self.chunks.push_back(Chunk {
            end: self.written,
            bytes,
            flight: self.flight,
            written_at: now,
            released: false,
        });
        Some(self.written)
    }

    /// Records that QUIC has dropped the chunk that ends at `end`. Returns whether that has opened a full window.
    ///
    /// A chunk counts as acknowledged once all before it are released too, because QUIC copies, and drops early, a chunk
    /// that flow control lets through in small parts.
    pub fn on_released(&mut self, now: Duration, end: u64) -> bool {
        let was_full = self.flight >= self.limit;
        if let Ok(index) = self.chunks.binary_search_by_key(&end, |chunk| chunk.end) {
            self.chunks[index].released = true;
        }
        while self.chunks.front().is_some_and(|chunk| chunk.released)
            && let Some(chunk) = self.chunks.pop_front()
        {
            self.on_acknowledged(now, &chunk);
        }
        if self.chunks.is_empty() && self.chunks.capacity() > 8 {
            // An idle connection must not keep the queue's allocation from its last burst.
            self.chunks = VecDeque::new();
        }
        was_full && self.flight < self.limit
    }

    fn on_acknowledged(&mut self, now: Duration, chunk: &Chunk) {
        self.flight -= chunk.bytes;
        self.acknowledged = chunk.end;
        let base = self.base.map_or(Duration::ZERO, |(_, rtt)| rtt);
        let (delay, target) = (now.saturating_sub(chunk.written_at), 2 * base + QUEUE_DELAY);
        let carried_in = |time: Duration| {
            let bytes = chunk.flight as u128 * time.as_micros() / delay.as_micros().max(1);
            bytes.min(MAX_WINDOW as u128) as usize
        };
        let fitting =
            carried_in(LONGEST_WAIT).clamp(STARVED_WINDOW, MIN_WINDOW) + carried_in(target);
        self.limit = if fitting >= self.limit {
            // A shaper lets a first burst through at any speed, so only twice the proven amount is trusted.
            fitting.min(2 * chunk.flight).clamp(self.limit, MAX_WINDOW)
        } else if delay > target {
            // One late chunk costs no more than twice its size.
            fitting.max(self.limit.saturating_sub(2 * chunk.bytes))
        } else {
            // A small flight that was on time says nothing about a larger one.
            self.limit
        };
        if delay < base + QUEUE_DELAY / 2 {
            (self.combine_for, self.combine_until, self.unchecked) = (None, None, 0);
        }
    }

    /// Returns how many bytes may be held back outside the lanes, in place of QUIC's send buffer.
    pub fn hold_limit(&self) -> usize {
        SEND_BUFFER_BYTES.saturating_sub(self.flight)
    }

    /// Returns the bytes of the tracked chunks that are unacknowledged.
    pub fn flight(&self) -> usize {
        self.flight
    }

    /// Returns the stream offset up to which the peer is known to have acknowledged everything.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns whether a tracked chunk within the stream's first `accepted` bytes is unacknowledged.
    pub fn awaits_acknowledgement(&self, accepted: u64) -> bool {
        self.chunks
            .front()
            .is_some_and(|chunk| chunk.end <= accepted)
    }
}
