//! Measures the silence of a hub link, in checks that are a second apart.
//!
//! An idle link carries a keep-alive only every 5 s, so the time without a packet says little. It counts in full only
//! while the peer owes an answer. A link on which something depends is therefore probed whenever it is quiet.

use std::time::Duration;

/// The time between two checks. Silence is counted in checks, so a pause of this process does not add to it.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The checks without a packet that count although no answer is due, and those after which the link is silent.
const MAX_UNASKED_CHECKS: u32 = 2;
const SILENT_CHECKS: u32 = 3;

/// The silence of one connection.
#[derive(Debug, Default)]
pub struct Silence {
    received: u64,
    questions: u64,
    is_answer_due: bool,
    checks: u32,
}

impl Silence {
    /// Takes the connection's totals of received packets, and of sent frames that the peer must acknowledge. Returns
    /// whether to send it a probe now.
    pub fn check(&mut self, received: u64, questions: u64, is_awaited: bool) -> bool {
        let has_asked = std::mem::replace(&mut self.questions, questions) != questions;
        if std::mem::replace(&mut self.received, received) != received {
            // A question that came after the packet is noticed when QUIC repeats it.
            (self.checks, self.is_answer_due) = (0, false);
            return false;
        }
        if self.is_answer_due || self.checks < MAX_UNASKED_CHECKS {
            self.checks += 1;
        }
        let must_probe = is_awaited && !self.is_answer_due && !has_asked;
        self.is_answer_due |= has_asked || must_probe;
        must_probe
    }

    /// Returns the length of the silence at the last check, if an answer was overdue then.
    pub fn duration(&self) -> Option<Duration> {
        (self.checks >= SILENT_CHECKS).then(|| CHECK_INTERVAL * self.checks)
    }

    /// Returns the total of received packets at the last check.
    pub fn received(&self) -> u64 {
        self.received
    }
}
