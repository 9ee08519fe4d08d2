//! Busy-waits briefly before sleeping, to cut the latency of calls.
//!
//! A sleeping core takes tens of microseconds to wake, twice in each hop of a call, and most replies arrive within
//! [`MAX_SPIN`]. So a process spins only just after it has sent a call or a reply. It does not spin for gossip, where
//! one message says nothing about the next and spinning takes the core from other processes (docs/decisions/0005). If
//! nothing arrives in time, or another process wants the core, the spin ends and the next waits skip it. An idle or
//! overloaded machine therefore sees almost no spinning.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The longest spin: about the round trip of a call through a hub on the same machine.
const MAX_SPIN: Duration = Duration::from_micros(400);

/// A yield that takes longer than this means that the core ran another process.
const PREEMPTED_AFTER: Duration = Duration::from_micros(20);

/// The backoff stops growing at this many failed spins, at 2 to this power skipped waits.
const MAX_FAILURES: u32 = 6;

/// The number of failed spins, minus the successful ones since.
static FAILURES: AtomicU32 = AtomicU32::new(0);
/// The number of waits that skip spinning before the next attempt.
static WAITS_TO_SKIP: AtomicU32 = AtomicU32::new(0);

/// Whether a call or a reply was sent since the last wait.
static EXPECTING: AtomicBool = AtomicBool::new(false);

/// Allows the next wait to spin. Call it when sending a call, or a reply, which is often followed by the next call.
pub fn expect_reply() {
    EXPECTING.store(true, Ordering::Relaxed);
}

/// Spins until `is_ready` returns true, if spinning is currently allowed. Returns whether it did so in time.
pub async fn wait(limit: Option<Duration>, mut is_ready: impl FnMut() -> bool) -> bool {
    if !EXPECTING.swap(false, Ordering::Relaxed) {
        return false;
    }
    let to_skip = WAITS_TO_SKIP.load(Ordering::Relaxed);
    if to_skip > 0 {
        WAITS_TO_SKIP.store(to_skip - 1, Ordering::Relaxed);
        return false;
    }
    let duration = limit.map_or(MAX_SPIN, |limit| limit.min(MAX_SPIN));
    let began = Instant::now();
    let mut now = began;
    while now - began < duration {
        tokio::task::yield_now().await; // runs the ready tasks and polls the sockets
        if is_ready() {
            FAILURES.store(
                FAILURES.load(Ordering::Relaxed).saturating_sub(1),
                Ordering::Relaxed,
            );
            return true;
        }
        let yielded_at = Instant::now();
        std::thread::yield_now();
        now = Instant::now();
        if now - yielded_at > PREEMPTED_AFTER {
            break;
        }
    }
    let failures = (FAILURES.load(Ordering::Relaxed) + 1).min(MAX_FAILURES);
    FAILURES.store(failures, Ordering::Relaxed);
    WAITS_TO_SKIP.store(1 << failures, Ordering::Relaxed);
    false
}
