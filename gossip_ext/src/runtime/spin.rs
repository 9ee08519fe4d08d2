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
const MOST: Duration = Duration::from_micros(400);

/// A yield that takes longer than this means that the core ran another process.
const TAKEN: Duration = Duration::from_micros(20);

/// The backoff stops growing at this many failed spins, at 2 to this power skipped waits.
const WORST: u32 = 6;

/// The number of failed spins, minus the successful ones since.
static BAD: AtomicU32 = AtomicU32::new(0);
/// The number of waits that skip spinning before the next attempt.
static PAUSE: AtomicU32 = AtomicU32::new(0);

/// Whether a call or a reply was sent since the last wait.
static EXPECTING: AtomicBool = AtomicBool::new(false);

/// Allows the next wait to spin. Call it when sending a call, or a reply, which is often followed by the next call.
pub fn expect() {
    EXPECTING.store(true, Ordering::Relaxed);
}

/// Spins until `is_ready` returns true, if spinning is currently allowed. Returns whether it did so in time.
pub async fn wait(limit: Option<Duration>, mut news: impl FnMut() -> bool) -> bool {
    if !EXPECTING.swap(false, Ordering::Relaxed) {
        return false;
    }
    let pause = PAUSE.load(Ordering::Relaxed);
    if pause > 0 {
        PAUSE.store(pause - 1, Ordering::Relaxed);
        return false;
    }
    let most = limit.map_or(MOST, |limit| limit.min(MOST));
    let began = Instant::now();
    let mut now = began;
    while now - began < most {
        tokio::task::yield_now().await; // runs the ready tasks and polls the sockets
        if news() {
            BAD.store(
                BAD.load(Ordering::Relaxed).saturating_sub(1),
                Ordering::Relaxed,
            );
            return true;
        }
        let left = Instant::now();
        std::thread::yield_now();
        now = Instant::now();
        if now - left > TAKEN {
            break;
        }
    }
    let bad = (BAD.load(Ordering::Relaxed) + 1).min(WORST);
    BAD.store(bad, Ordering::Relaxed);
    PAUSE.store(1 << bad, Ordering::Relaxed);
    false
}
