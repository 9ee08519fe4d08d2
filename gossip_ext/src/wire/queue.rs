//! Amendments to QUIC's congestion window: two limits on what a path sends into a full link, and two tests for loss
//! that is not congestion. See docs/decisions/0023.

use std::time::{Duration, Instant};

/// A path is local if its shortest round trip is below this. It is also the time for which noq sends in one burst.
pub const LOCAL_RTT: Duration = Duration::from_millis(2);

/// The smallest ceiling: twice QUIC's initial congestion window.
const MIN_CEILING: u64 = 24_000;

/// The time that a packet may take to be acknowledged, in addition to two round trips of the idle path. A relay
/// disconnects a client whose socket blocks a write for 2 s.
const MAX_QUEUE_DELAY: Duration = Duration::from_secs(1);

/// The same two for gossip, whose ceiling starts at QUIC's initial window. The smallest has room for two packets.
const MIN_GOSSIP_CEILING: u64 = 3_000;
const MAX_GOSSIP_QUEUE_DELAY: Duration = Duration::from_millis(200);
const FIRST_GOSSIP_CEILING: u64 = MIN_CEILING / 2;

/// The longest gap between two packets. Several packets must fit into the silence after which a peer acts.
const MAX_GAP: Duration = Duration::from_secs(1);

/// The longest gap in multiples of the time that packets wait in queues. Loss without a queue is not overload.
const MAX_GAP_PER_QUEUE_DELAY: u32 = 20;

/// The share of the recent losses that still counts after one more packet has arrived.
const LOSS_DECAY: f32 = 0.95;

/// The time over which the paths' shares are measured.
const ROUND: Duration = Duration::from_secs(1);

/// The fewest paths whose smallest windows can overload a link.
const MIN_CROWD: u32 = 8;

/// The packets for each path and round with which QUIC copes by itself.
const AMPLE_PACKETS: u32 = 6;

/// The recent losses at which gaps begin, and at which they reach [`MAX_GAP`].
const FEW_LOSSES: f32 = 2.0;
const MANY_LOSSES: f32 = 6.0;

/// The share of lost packets from which a path counts as congested even without a queue, and the number of packets
/// over which that is measured.
const MAX_RANDOM_LOSS: f32 = 0.03;
const LOSS_MEMORY: f32 = 200.0;

/// The least growth of a round trip that counts as a queue.
const JITTER: Duration = Duration::from_millis(10);

/// The time without a loss or a full window after which a path is calm. A starved path sends again sooner.
const CALM_AFTER: Duration = MAX_GAP.saturating_mul(2);

fn is_queue_empty(rtt: Duration, min_rtt: Duration) -> bool {
    rtt < min_rtt + JITTER.max(min_rtt / 4)
}

/// An upper limit for the congestion window of a path that queues packets for long before it drops them, if ever.
#[derive(Debug, Clone, Copy)]
pub struct Ceiling {
    bytes: u64,
    least: u64,
    queue_delay: Duration,
}

impl Default for Ceiling {
    fn default() -> Self {
        Self {
            bytes: MIN_CEILING,
            least: MIN_CEILING,
            queue_delay: MAX_QUEUE_DELAY,
        }
    }
}

impl Ceiling {
    /// Returns a ceiling that keeps the queue short. A member forwards for others, and its own calls share the line.
    pub fn for_gossip() -> Self {
        Self {
            bytes: FIRST_GOSSIP_CEILING,
            least: MIN_GOSSIP_CEILING,
            queue_delay: MAX_GOSSIP_QUEUE_DELAY,
        }
    }

    /// Records that `bytes` were acknowledged after `delay`, while more were waiting to be sent. In one round trip the
    /// ceiling at most doubles, like QUIC's window, or halves.
    pub fn on_ack(&mut self, bytes: u64, delay: Duration, min_rtt: Duration) {
        // On a local network, a late acknowledgement means a busy process and not a full line.
        let queue_delay = match min_rtt < LOCAL_RTT {
            true => MAX_QUEUE_DELAY,
            false => self.queue_delay,
        };
        let factor = (2 * min_rtt + queue_delay).div_duration_f32(delay);
        let change = bytes as f32 * (factor.clamp(0.5, 2.0) - 1.0);
        let changed = self.bytes.saturating_add_signed(change as i64);
        self.bytes = changed.max(self.least);
    }

    /// Returns the most bytes that may be in flight.
    pub fn bytes(self) -> u64 {
        self.bytes
    }
}

/// Tells the random loss of a radio link from congestion, which builds a queue or loses many packets.
#[derive(Debug, Clone, Copy, Default)]
pub struct RandomLoss {
    /// The share of the recent packets that was lost.
    share: f32,
    is_queue_empty: bool,
}

impl RandomLoss {
    /// Records that a packet has arrived, with the path's current and shortest round trip.
    pub fn on_ack(&mut self, rtt: Duration, min_rtt: Duration) {
        self.share -= self.share / LOSS_MEMORY;
        self.is_queue_empty = is_queue_empty(rtt, min_rtt);
    }

    /// Records that a packet was lost.
    pub fn on_loss(&mut self) {
        self.share += (1.0 - self.share) / LOSS_MEMORY;
    }

    /// Returns whether the latest loss is no reason to slow down.
    pub fn is_likely(self) -> bool {
        self.is_queue_empty && self.share < MAX_RANDOM_LOSS
    }
}

/// Tells an outage from congestion, which builds a queue, or keeps filling the window and losing packets.
///
/// A *flight* is the packets that a path sends between two acknowledgements. An outage lies within one flight, and may
/// fill the window itself. So the path is judged by the time before that flight.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outage {
    /// When the current flight was last acknowledged, or found to be lost.
    answered_at: Option<Instant>,
    /// Whether the current flight has had to wait, or has lost a packet.
    is_strained: bool,
    /// The end of the last earlier flight that did.
    strained_at: Option<Instant>,
    /// Whether the current flight began within [`CALM_AFTER`] of that.
    is_busy: bool,
    /// Whether data has had to wait since the last packet was sent or acknowledged. That time is not calm.
    is_waiting: bool,
    is_queue_empty: bool,
    /// Whether the window may have shrunk only because of an outage.
    is_suspected: bool,
    noticed_at: Option<Instant>,
}

impl Outage {
    /// Records that a packet was sent which the peer must acknowledge.
    pub fn on_sent(&mut self, now: Instant) {
        let has_waited = std::mem::take(&mut self.is_waiting);
        let Some(answered_at) = self.answered_at.take() else {
            return;
        };
        if std::mem::take(&mut self.is_strained) {
            self.strained_at = Some(if has_waited { now } else { answered_at });
        }
        self.is_busy = self.strained_at.is_some_and(|at| now < at + CALM_AFTER);
    }

    /// Records that data had to wait, for the window or for a gap.
    pub fn on_blocked(&mut self) {
        self.is_waiting = true;
        self.is_strained = true;
    }

    /// Records that a packet has arrived, with its own round trip and the path's shortest one.
    pub fn on_ack(&mut self, now: Instant, rtt: Duration, min_rtt: Duration) {
        self.answered_at = Some(now);
        self.is_waiting = false;
        self.is_queue_empty = is_queue_empty(rtt, min_rtt);
    }

    /// Records a loss that has left less than the initial window. It is persistent if it lasted several round trips.
    pub fn on_collapse(&mut self, now: Instant, is_persistent: bool) {
        self.answered_at = Some(now);
        self.is_strained = true;
        self.is_suspected = is_persistent || !self.is_busy;
        self.noticed_at = self.is_suspected.then_some(now);
    }

    /// Records that the path has backed off in any other way.
    pub fn on_congestion(&mut self) {
        self.is_strained = true;
        self.is_suspected = false;
    }

    /// Returns whether a lost packet that was sent at this time belongs to an outage that was already noticed.
    pub fn explains(self, sent: Instant) -> bool {
        self.noticed_at.is_some_and(|noticed_at| sent < noticed_at)
    }

    /// Returns true once for each outage, as soon as the path is calm and meets no queue.
    pub fn take_end(&mut self) -> bool {
        let has_ended = self.is_suspected && !self.is_busy && self.is_queue_empty;
        self.is_suspected &= !has_ended;
        has_ended
    }
}

/// Measures how many packets get through for each of a socket's paths that lose packets.
#[derive(Debug, Clone, Default)]
pub struct Crowd {
    round_began: Option<Instant>,
    paths: u32,
    packets: u32,
    /// The average time between two packets of a path in the last round; zero unless many paths were starved.
    interval: Duration,
}

impl Crowd {
    /// Returns whether many paths are starved at present.
    pub fn is_starved(&self, now: Instant) -> bool {
        !self.interval.is_zero()
            && self
                .round_began
                .is_some_and(|began| now < began + 2 * ROUND)
    }

    fn advance(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(*self.round_began.get_or_insert(now));
        if passed < ROUND {
            return;
        }
        let is_starved = self.paths >= MIN_CROWD && self.packets < self.paths * AMPLE_PACKETS;
        *self = Self {
            round_began: Some(now),
            interval: match is_starved && passed < 2 * ROUND {
                true => ROUND * self.paths / self.packets,
                false => Duration::ZERO,
            },
            ..Self::default()
        };
    }
}

/// The gaps between the packets of a path whose share of a full link is below QUIC's smallest congestion window.
#[derive(Debug, Clone, Copy, Default)]
pub struct Spacing {
    recent_losses: f32,
    /// The start of the last round in which the crowd has counted this path.
    round: Option<Instant>,
    queue_delay: Duration,
}

impl Spacing {
    /// Returns whether the path has lost a packet recently. Only then does it belong to the crowd.
    pub fn has_losses(self) -> bool {
        self.recent_losses > 0.25
    }

    /// Records that a packet of a path with losses has arrived, after waiting for `queue_delay` on its way.
    pub fn on_ack(&mut self, crowd: &mut Crowd, now: Instant, queue_delay: Duration) {
        crowd.advance(now);
        crowd.paths += u32::from(self.round != crowd.round_began);
        crowd.packets += 1;
        self.recent_losses *= LOSS_DECAY;
        (self.round, self.queue_delay) = (crowd.round_began, queue_delay);
    }

    /// Records that a packet was lost although the congestion window was small.
    pub fn on_loss(&mut self) {
        self.recent_losses = (self.recent_losses + 1.0).min(MANY_LOSSES);
    }

    /// Returns the time to leave between two full packets, if any.
    pub fn gap(self, crowd: &Crowd) -> Option<Duration> {
        let severity = (self.recent_losses - FEW_LOSSES).max(0.0) / (MANY_LOSSES - FEW_LOSSES);
        let gap = MAX_GAP
            .mul_f32(severity)
            .min(2 * crowd.interval)
            .min(MAX_GAP_PER_QUEUE_DELAY * self.queue_delay);
        (!gap.is_zero()).then_some(gap)
    }
}
