//! Follows the bytes of a connection's stream through QUIC: it feeds the send window with acknowledgements, and reports
//! the stream's progress.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use iroh::endpoint::{Connection, SendStream, WriteError};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::runtime::lock;
use crate::wire::outbox::{Batch, CALLS};
use crate::wire::window::{MIN_TRACKED_BYTES, PathSample, Permit, SendWindow};

/// The send window and the progress counters of one stream.
#[derive(Debug)]
pub struct Flight {
    began: Instant,
    /// QUIC drops chunks while it holds the connection's lock. So nothing may call QUIC, or drop a tracked chunk, while
    /// it holds this one.
    window: Mutex<SendWindow>,
    opened: Notify,
    accepted: AtomicU64,
    read: AtomicU64,
    wrote_last: AtomicBool,
}

/// A reading of a stream's progress, in the order of `Progress` in broker/protocol/stall.py, which describes it.
pub type Progress = (u64, u64, bool, u64, u64, u64, u64, u64, f64, bool);

/// A chunk that reports when QUIC drops it, which QUIC does when the peer has acknowledged the stream up to its end.
struct Tracked {
    chunk: Bytes,
    end: u64,
    flight: Arc<Flight>,
}

impl AsRef<[u8]> for Tracked {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        let now = self.flight.began.elapsed();
        if self.flight.window().on_released(now, self.end) {
            self.flight.opened.notify_one();
        }
    }
}

impl Default for Flight {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            window: Mutex::default(),
            opened: Notify::new(),
            accepted: AtomicU64::new(0),
            read: AtomicU64::new(0),
            wrote_last: AtomicBool::new(false),
        }
    }
}

impl Flight {
    fn window(&self) -> MutexGuard<'_, SendWindow> {
        lock(&self.window)
    }

    /// Returns the time since the stream began, which is the clock of the other methods.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Decides about `waiting` bytes of events.
    pub fn permit(&self, quic: &Connection, now: Duration, waiting: usize) -> Permit {
        let mut window = self.window();
        if window.needs_sample() {
            drop(window);
            let sample = selected_path(quic).map(|(path, rtt)| PathSample {
                path,
                rtt,
                stream_frames: quic.stats().frame_tx.stream,
            });
            window = self.window();
            if let Some(sample) = sample {
                window.on_sample(now, sample);
            }
        }
        window.permit(now, waiting)
    }

    /// Returns how many bytes may be held back outside the lanes.
    pub fn hold_limit(&self) -> usize {
        self.window().hold_limit()
    }

    /// Returns the bytes of tracked chunks that the peer has acknowledged, and those that it has not.
    pub fn acknowledged(&self) -> (u64, usize) {
        let window = self.window();
        (window.acknowledged(), window.flight())
    }

    /// Waits until a refused permit is worth asking for again.
    pub async fn wait(&self, permit: Permit) {
        match permit {
            Permit::Write(_) => {}
            Permit::Full => self.opened.notified().await,
            Permit::CombineUntil(time) => tokio::time::sleep_until(self.began + time).await,
        }
    }

    /// Hands a batch to QUIC, and waits while flow control blocks it.
    pub async fn write(
        self: &Arc<Self>,
        send: &mut SendStream,
        batch: &mut Batch,
        now: Duration,
    ) -> Result<(), WriteError> {
        self.track(batch, now);
        self.wrote_last.store(true, Ordering::Relaxed);
        let mut rest = &mut batch.chunks[..];
        while !rest.is_empty() {
            let bytes = send.write_many_chunks(&mut rest).await?;
            self.accepted.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Records a batch in the window, and replaces its chunks with pieces that report their acknowledgement.
    fn track(self: &Arc<Self>, batch: &mut Batch, now: Duration) {
        let (bytes, is_event) = (batch.bytes() as usize, batch.lane != CALLS);
        if bytes < MIN_TRACKED_BYTES {
            self.window().on_write(now, bytes, is_event);
            return;
        }
        let mut chunks = std::mem::take(&mut batch.chunks).into_iter().peekable();
        let mut window = self.window();
        while let Some(mut chunk) = chunks.next() {
            if chunk.len() < MIN_TRACKED_BYTES {
                // QUIC would copy these anyway. Joined, they can be tracked.
                let mut joined = Vec::from(chunk);
                while let Some(next) = chunks.next_if(|next| next.len() < MIN_TRACKED_BYTES) {
                    joined.extend_from_slice(&next);
                }
                chunk = joined.into();
            }
            while !chunk.is_empty() {
                let piece = chunk.split_to(window.piece(chunk.len()));
                let end = window.on_write(now, piece.len(), is_event);
                batch.chunks.push(match end {
                    Some(end) => Bytes::from_owner(Tracked {
                        chunk: piece,
                        end,
                        flight: self.clone(),
                    }),
                    None => piece,
                });
            }
        }
    }

    /// Records bytes that were read from the stream.
    pub fn on_read(&self, bytes: usize) {
        self.read.fetch_add(bytes as u64, Ordering::Relaxed);
        self.wrote_last.store(false, Ordering::Relaxed);
    }

    /// Reads the stream's progress.
    pub fn progress(&self, quic: &Connection) -> Progress {
        let (stats, (path, rtt)) = (quic.stats(), selected_path(quic).unwrap_or_default());
        let accepted = self.accepted.load(Ordering::Relaxed);
        let wrote_last = self.wrote_last.load(Ordering::Relaxed);
        let abandoned = stats.frame_tx.path_abandon + stats.frame_rx.path_abandon;
        let is_only_path = abandoned == 0 && quic.paths().iter().count() == 1;
        let window = self.window();
        (
            self.read.load(Ordering::Relaxed),
            window.acknowledged(),
            window.awaits_acknowledgement(accepted),
            if wrote_last { accepted } else { 0 },
            stats.frame_rx.stream,
            stats.udp_rx.datagrams,
            stats.frame_rx.acks + stats.frame_rx.path_acks,
            path,
            rtt.as_secs_f64(),
            is_only_path,
        )
    }
}

/// Returns a number that identifies the path in use, and that path's round-trip time.
fn selected_path(quic: &Connection) -> Option<(u64, Duration)> {
    let paths = quic.paths();
    let selected = paths.iter().find(|path| path.is_selected());
    let path = selected.or_else(|| paths.iter().next())?;
    // A path's id does not reveal its number.
    let mut hasher = DefaultHasher::new();
    path.id().hash(&mut hasher);
    Some((hasher.finish(), path.rtt()))
}
