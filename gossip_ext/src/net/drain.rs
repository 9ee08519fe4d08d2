//! Keeps an unanswered handshake from holding a closed socket open.
//!
//! QUIC drains an abandoned handshake for nine of its assumed round trips, up to 27 s here. iroh's `close` waits for
//! that, and cannot be cut short once it has begun. Until then the socket keeps its port and reconnects to its relays,
//! where it takes the packets of the next endpoint with its key. So such a socket is dropped instead, which makes iroh
//! abort it. That needs every task to let go of it.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::runtime::lock;

/// The assumed round trips for which QUIC drains an unanswered handshake.
const DRAIN_ROUND_TRIPS: u32 = 9;

#[derive(Debug, Default)]
struct Handshakes {
    running: usize,
    drained_at: Option<Instant>,
}

/// The handshakes of one socket that would take long to drain, and the signal that the socket has been given up.
#[derive(Debug, Default)]
pub struct Drain {
    handshakes: Mutex<Handshakes>,
    released: watch::Sender<bool>,
}

impl Drain {
    fn lock(&self) -> MutexGuard<'_, Handshakes> {
        lock(&self.handshakes)
    }

    /// Runs a handshake that assumes this round trip, and records if it is abandoned.
    pub async fn track<T>(&self, rtt: Duration, handshake: impl Future<Output = T>) -> T {
        self.lock().running += 1;
        let mut running = Running {
            drain: self,
            drain_time: DRAIN_ROUND_TRIPS * rtt,
        };
        let result = handshake.await;
        running.drain_time = Duration::ZERO;
        result
    }

    /// Returns whether closing the socket would have to wait for a tracked handshake.
    pub fn is_slow(&self) -> bool {
        let handshakes = self.lock();
        handshakes.running > 0 || handshakes.drained_at > Some(Instant::now())
    }

    /// Ends all work in [`Self::until_released`].
    pub fn release(&self) {
        self.released.send_replace(true);
    }

    /// Runs work that holds the socket. Returns `None` if the socket is released first.
    pub async fn until_released<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut released = self.released.subscribe();
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = released.wait_for(|released| *released) => None,
        }
    }
}

struct Running<'a> {
    drain: &'a Drain,
    drain_time: Duration,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut handshakes = self.drain.lock();
        handshakes.running -= 1;
        let drained_at = Some(Instant::now() + self.drain_time);
        handshakes.drained_at = handshakes.drained_at.max(drained_at);
    }
}
