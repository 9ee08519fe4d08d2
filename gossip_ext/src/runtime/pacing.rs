//! Decides when an incoming handshake starts.
//!
//! A fleet that returns all at once would overflow the socket. Connected peers would lose their packets too, and all
//! would retransmit. So a handshake starts when the thread has nothing else to do, which means that the earlier ones and
//! the connected peers are served. Newcomers also have a share of the CPU time, because a busy thread is never idle.
//!
//! The newest dial goes first. The oldest is the one whose dialler gives up soonest, perhaps in mid-handshake.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::runtime::executor;

/// The CPU time after which a busy thread starts a handshake. That and the registration take about a quarter of it.
const CPU_TIME_PER_START: Duration = Duration::from_millis(20);

/// The starts that a thread saves up, so that a few dials never wait.
const MAX_SAVED_STARTS: u32 = 8;

/// How long a dial waits. A dialler that is still there repeats its first packet within this time.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The most dials that wait. Each holds about 3 kB.
const MAX_WAITING: usize = 4_096;

/// The dials whose handshakes have not started.
#[derive(Debug)]
pub struct Waiting<T> {
    /// Oldest first, each with the time of its arrival.
    dials: VecDeque<(Instant, T)>,
    /// The CPU time that has been saved for starts.
    saved: Duration,
    /// The thread's CPU time when `saved` was last updated.
    clock: Duration,
}

impl<T> Default for Waiting<T> {
    fn default() -> Self {
        Self {
            dials: VecDeque::new(),
            saved: CPU_TIME_PER_START * MAX_SAVED_STARTS,
            clock: executor::cpu_time(),
        }
    }
}

impl<T> Waiting<T> {
    /// Adds a dial that has just arrived.
    pub fn push(&mut self, dial: T) {
        self.dials.push_back((Instant::now(), dial));
    }

    /// Removes the oldest dial if it has waited for too long, or if too many wait.
    pub fn pop_overdue(&mut self) -> Option<T> {
        let is_full = self.dials.len() > MAX_WAITING;
        let is_overdue = |(since, _): &mut (Instant, T)| is_full || since.elapsed() > MAX_WAIT;
        Some(self.dials.pop_front_if(is_overdue)?.1)
    }

    /// Waits until a handshake may start, and returns its dial. Cancelling it loses nothing.
    pub async fn next(&mut self) -> T {
        if self.dials.is_empty() {
            return std::future::pending().await;
        }
        loop {
            // The runtime may move to another thread, whose clock is behind.
            let before = std::mem::replace(&mut self.clock, executor::cpu_time());
            let saved = self.saved + self.clock.saturating_sub(before);
            self.saved = saved.min(CPU_TIME_PER_START * MAX_SAVED_STARTS);
            if let Some(left) = self.saved.checked_sub(CPU_TIME_PER_START) {
                self.saved = left;
                break;
            }
            if (timeout(CPU_TIME_PER_START - self.saved, executor::idle()).await).is_ok() {
                self.saved = Duration::ZERO; // newcomers have had their share
                break;
            }
        }
        self.dials.pop_back().expect("checked above").1
    }
}
