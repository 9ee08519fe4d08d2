//! Decides whether to delay a gossip batch or a stream write, so that more data can be sent with it.

use std::time::Duration;

/// The longest time that a batch waits for more events after its first.
pub const MAX_BATCH_DELAY: Duration = Duration::from_millis(5);

/// Estimates this endpoint's publishing rate in one swarm from its last batch.
#[derive(Debug, Default)]
pub struct BatchPacer {
    last: Option<Last>,
}

#[derive(Debug)]
struct Last {
    began: Duration,
    events: usize,
}

impl BatchPacer {
    /// Returns whether a batch that begins `now` should wait, because at the current rate another event will arrive
    /// within [`MAX_BATCH_DELAY`].
    ///
    /// The rate is measured from when the last batch began, not from when it was sent. Otherwise a publisher with an
    /// interval of twice the delay would be delayed forever after the first time.
    pub fn should_delay(&self, now: Duration) -> bool {
        self.last.as_ref().is_some_and(|last| {
            let events = u32::try_from(last.events).unwrap_or(u32::MAX);
            now.saturating_sub(last.began) < MAX_BATCH_DELAY.saturating_mul(events)
        })
    }

    /// Records that a batch of `events` events, begun at `began`, was sent.
    pub fn record_sent(&mut self, began: Duration, events: usize) {
        self.last = Some(Last { began, events });
    }
}

/// After this many writes without a frame from the peer, small writes are throttled. PyPI's `iroh` 1.2.0 closes a
/// connection on which its program has left about 2,050 small writes unread.
pub const MAX_UNREAD_WRITES: u32 = 256;

/// The time between two throttled writes. At this rate, a peer that reads nothing for 9 s stays below that limit.
pub const THROTTLED_WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// Writes of at least this size are never delayed, because they fill QUIC's packets anyway.
const MIN_UNTHROTTLED_BYTES: usize = 16 * 1024;

/// Throttles small writes to a peer that may not be reading. Any frame from the peer, such as a reply, an
/// acknowledgement or credit, counts as evidence that it reads.
#[derive(Debug, Default)]
pub struct WriteThrottle {
    writes: u32,
    frames_received: u64,
    last: Duration,
}

impl WriteThrottle {
    /// Returns how long to delay the next write of `bytes` bytes, or `None` for no delay.
    pub fn delay(&self, now: Duration, bytes: usize) -> Option<Duration> {
        let elapsed = now.saturating_sub(self.last);
        (self.writes >= MAX_UNREAD_WRITES
            && bytes < MIN_UNTHROTTLED_BYTES
            && elapsed < THROTTLED_WRITE_INTERVAL)
            .then(|| THROTTLED_WRITE_INTERVAL - elapsed)
    }

    /// Records a write. `frames_received` is the number of frames that the peer has sent since the connection opened.
    pub fn record_write(&mut self, now: Duration, frames_received: u64) {
        self.last = now;
        self.writes = if frames_received == self.frames_received {
            self.writes.saturating_add(1)
        } else {
            1
        };
        self.frames_received = frames_received;
    }
}
