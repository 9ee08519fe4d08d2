//! QUIC's default congestion controller, amended for full links (`wire/queue.rs`), and for round trips that a busy
//! process or an outage has inflated.
//!
//! On a local network, a long round trip usually means that one end is short of CPU time. QUIC would spread each
//! congestion window over it, and so send single packets, which cost both ends several times as much CPU time as
//! bursts. So on such a path a window is sent as fast as when both ends are idle.
//!
//! A relay path runs over TCP, which delivers after an outage what UDP would have lost. QUIC then measures a round trip
//! as long as the outage, and would send nothing for about as long again, for two reasons:
//!
//! - It spreads each congestion window over a round trip.
//! - An end whose window is full sends no acknowledgements either. If both are full, they wait for a probe timeout,
//!   which is longer than a round trip.
//!
//! A direct path that opens before the relay has recovered does more harm. QUIC resends what was lost on the previous
//! direct path three probe timeouts after the peer's PATH_ABANDON frame, which is waiting in the relay's TCP. On the
//! new path, an acknowledgement for the old one overtakes that frame and inflates the timeout: the stream then stands
//! still for over three times the outage. So the dialler sends nothing on such a path until an older one works again,
//! which the acknowledgement of an old packet does not show: TCP recovers in each direction on its own.
//!
//! A relay closes a TCP connection that an outage has blocked, and then both ends' windows are full of lost packets.
//! QUIC's probes would find that out, but they come ever more rarely. So a hub link's keep-alives then pass the window.
//!
//! Cubic takes the packets that an outage has lost for congestion, even if they were only keep-alives. It leaves slow
//! start with a window of two packets, which does not grow while the path is idle. So such a path gets a new Cubic.

use std::any::Any;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use iroh::endpoint::{
    Connection, Controller, ControllerFactory, ControllerMetrics, PathId, RttEstimator,
};
use noq_proto::congestion::CubicConfig;

use crate::runtime::lock;
use crate::runtime::panics::Place;
use crate::wire::meter::{Arrival, Meter};
use crate::wire::queue::{Ceiling, Crowd, LOCAL_RTT, Outage, RandomLoss, Spacing};

/// A round trip counts as inflated if it takes this many times the path's shortest one, and at least
/// `MIN_INFLATED_RTT`.
const INFLATED_RTT_FACTOR: u32 = 4;
const MIN_INFLATED_RTT: Duration = Duration::from_secs(1);

/// The ages of a connection's newest acknowledged packet at which a new path is held back. Before them nothing is
/// inflated by much, and after them the relay is presumed dead.
const HOLD_AFTER: Range<Duration> = Duration::from_secs(3)..Duration::from_secs(20);

/// The time after a connection's last acknowledged packet by which the dialler has abandoned a dead direct path.
const ABANDONED_WITHIN: Duration = Duration::from_secs(5);

/// The time for which a peer may delay an acknowledgement (QUIC's default).
const MAX_ACK_DELAY: Duration = Duration::from_millis(25);

/// The times since the last acknowledgement and the last sent packet after which a hub's full window lets a packet out.
const ANSWER_AFTER_ACK: Duration = Duration::from_secs(1);
const ANSWER_AFTER_PACKET: Duration = Duration::from_millis(200);

/// A path is *cut off* if none of the packets that it sent within this time is acknowledged. A full line is not, so
/// that it gets no further packets.
const CUT_OFF_AFTER: Duration = Duration::from_secs(6);

/// The time between the packets that pass the full window of a path that is cut off. It is shorter than the keep-alive
/// interval (`quic.rs`), whose timer then causes the attempt to send.
const KEEP_ALIVE_AFTER: Duration = Duration::from_millis(1_500);

/// The time without an acknowledgement from which a path is taken to have an outage, and not merely to be slow.
const OUTAGE_AFTER: Duration = Duration::from_secs(3);

/// The bytes a second at which a train leaves, which is faster than any line that it must tell from others.
const TRAIN_RATE: u64 = 125_000_000;

static ACKNOWLEDGED_BYTES: AtomicU64 = AtomicU64::new(0);
static NEXT_PATH: AtomicU64 = AtomicU64::new(0);

/// An endpoint's estimate of its uplink, which all its paths feed.
pub type SharedMeter = Shared<Meter>;

/// Returns the bytes that peers beyond the local network have acknowledged to this process, on all connections.
pub fn acknowledged_bytes() -> u64 {
    ACKNOWLEDGED_BYTES.load(Ordering::Relaxed)
}

/// The acknowledgements that one connection has received on all its paths.
#[derive(Debug, Default, Clone)]
struct Acks {
    last: Option<Instant>,
    /// When the newest packet that is acknowledged was sent.
    newest_sent: Option<Instant>,
    /// The number of paths that have had one. With fewer than two, no path can have been abandoned for a relay.
    paths: usize,
    /// The number of a path that must send nothing, and until when.
    held: Option<(u64, Instant)>,
}

/// Access to the controller of one path of a connection that [`RecoveringCubic::holding_new_paths`] serves.
#[derive(Debug)]
pub struct PathControl {
    acks: Shared<Acks>,
    path: u64,
}

impl PathControl {
    /// Returns the control of a path, or `None` if the path is gone or the connection has another factory.
    pub fn of(connection: &Connection, path: PathId) -> Option<Self> {
        let copy = connection.congestion_state(path)?.into_any();
        let Recovering { acks, path, .. } = *copy.downcast().ok()?;
        Some(Self { acks: acks?, path })
    }

    /// Returns when the connection last received an acknowledgement, for any path.
    pub fn last_ack(&self) -> Option<Instant> {
        self.acks.lock().last
    }

    /// Keeps the path from sending anything but acknowledgements until then.
    pub fn hold_until(&self, until: Instant) {
        self.acks.lock().held = Some((self.path, until));
    }
}

/// State that the controllers of several paths share.
#[derive(Debug, Default)]
pub struct Shared<T>(Arc<Mutex<T>>);

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Shared<T> {
    /// Locks the state. QUIC holds a connection's lock when it takes this one, so the holder must not call QUIC.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        lock(&self.0)
    }
}

/// Creates the congestion controller of each path. The default may serve any number of connections.
#[derive(Debug, Default)]
pub struct RecoveringCubic {
    config: Arc<CubicConfig>,
    acks: Option<Shared<Acks>>,
    crowd: Option<Shared<Crowd>>,
    answers_in_outage: bool,
    is_gossip: bool,
    meter: Option<SharedMeter>,
    leads_to_hub: bool,
}

impl RecoveringCubic {
    /// Returns a factory for gossip connections, which keeps their queues short.
    pub fn for_gossip() -> Self {
        Self {
            is_gossip: true,
            ..Self::default()
        }
    }

    /// Returns a factory for all hub links that a socket accepts, which spaces their packets if they overload its uplink.
    pub fn spacing_packets(has_relays: bool) -> Self {
        Self {
            crowd: Some(Shared::default()),
            // Packets that pile up in a relay's TCP during an outage delay the recovery.
            answers_in_outage: !has_relays,
            ..Self::default()
        }
    }

    /// Returns a factory for one dialled connection, which also holds back the paths that open during an outage.
    pub fn holding_new_paths() -> Self {
        Self {
            acks: Some(Shared::default()),
            ..Self::default()
        }
    }

    /// Lets the paths feed an endpoint's estimate of its uplink. Those that lead to its hub also carry its trains.
    pub fn feeding(self, meter: &SharedMeter, leads_to_hub: bool) -> Self {
        Self {
            meter: Some(meter.clone()),
            leads_to_hub,
            ..self
        }
    }
}

impl ControllerFactory for RecoveringCubic {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Place::Handshake.pass();
        let hold = self.acks.as_ref().and_then(|acks| {
            let acks = acks.lock();
            let is_outage =
                |sent: &Instant| HOLD_AFTER.contains(&now.saturating_duration_since(*sent));
            let sent = (acks.newest_sent).filter(|sent| acks.paths > 1 && is_outage(sent))?;
            Some(Hold {
                proof_from: now.min(sent + ABANDONED_WITHIN),
                until: sent + HOLD_AFTER.end,
            })
        });
        Box::new(Recovering {
            inner: self.config.clone().build(now, current_mtu),
            config: self.config.clone(),
            acks: self.acks.clone(),
            has_ack: false,
            hold,
            mtu: current_mtu,
            period: None,
            is_ack_late: false,
            min_window: 0,
            ceiling: match self.is_gossip {
                true => Ceiling::for_gossip(),
                false => Ceiling::default(),
            },
            spacing: Spacing::default(),
            random_loss: RandomLoss::default(),
            outage: Outage::default(),
            crowd: self.crowd.clone(),
            rtt: Duration::ZERO,
            may_answer_at: now + ANSWER_AFTER_ACK,
            answers_in_outage: self.answers_in_outage,
            last_ack: now,
            last_sent: now,
            newest_acknowledged: now,
            meter: self.meter.clone(),
            leads_to_hub: self.leads_to_hub,
            path: NEXT_PATH.fetch_add(1, Ordering::Relaxed),
        })
    }
}

/// What a path that has opened during an outage waits for.
#[derive(Debug, Clone, Copy)]
struct Hold {
    /// The acknowledgement of a packet that was sent from then on shows that the peer has the PATH_ABANDON frame.
    proof_from: Instant,
    until: Instant,
}

/// A controller that overrides `inner` only while round trips are inflated or the link is full.
#[derive(Debug)]
struct Recovering {
    inner: Box<dyn Controller>,
    config: Arc<CubicConfig>,
    /// The time in which a window is sent, while the measured round trip is longer than that.
    period: Option<Duration>,
    /// Whether the packet that was acknowledged last had an inflated round trip.
    is_ack_late: bool,
    /// After a late acknowledgement, the window that lets one more packet out; otherwise 0. That packet carries this
    /// end's acknowledgements, and takes the place of at least one that has left the network.
    min_window: u64,
    ceiling: Ceiling,
    spacing: Spacing,
    random_loss: RandomLoss,
    outage: Outage,
    crowd: Option<Shared<Crowd>>,
    rtt: Duration,
    /// When a hub's full window lets one packet out. Otherwise a spoke whose packets were all dropped would get no
    /// answer to its keep-alives, and take the hub for dead.
    may_answer_at: Instant,
    answers_in_outage: bool,
    last_ack: Instant,
    last_sent: Instant,
    /// When the newest packet that is acknowledged was sent. A late acknowledgement leaves this far in the past.
    newest_acknowledged: Instant,
    mtu: u16,
    acks: Option<Shared<Acks>>,
    has_ack: bool,
    hold: Option<Hold>,
    meter: Option<SharedMeter>,
    leads_to_hub: bool,
    /// The number by which the meter tells this path from others.
    path: u64,
}

impl Recovering {
    /// Returns whether a full window lets a packet out, because of an outage or an overloaded uplink.
    fn may_answer(&self) -> bool {
        self.crowd.as_ref().is_some_and(|crowd| {
            let now = Instant::now();
            let is_outage = || self.answers_in_outage && now >= self.last_ack + OUTAGE_AFTER;
            now >= self.may_answer_at && (is_outage() || crowd.lock().is_starved(now))
        })
    }

    /// Returns whether this is a path of a hub link that is cut off, and has not sent a packet lately.
    fn is_keep_alive_due(&self) -> bool {
        let is_hub_link = self.leads_to_hub || self.crowd.is_some();
        is_hub_link
            && self.newest_acknowledged.elapsed() >= CUT_OFF_AFTER
            && self.last_sent.elapsed() >= KEEP_ALIVE_AFTER
    }

    /// Returns the time to leave between two packets. A path without losses takes no lock.
    fn gap(&self) -> Option<Duration> {
        let crowd = self.crowd.as_ref().filter(|_| self.spacing.has_losses())?;
        self.spacing.gap(&crowd.lock())
    }

    /// Forgets the path's losses if they have turned out to be an outage.
    fn restart_after_outage(&mut self, now: Instant) {
        if self.outage.take_end() {
            self.inner = self.config.clone().build(now, self.mtu);
            self.spacing = Spacing::default();
            self.random_loss = RandomLoss::default();
        }
    }

    /// Returns the meter if this path carries its trains.
    fn train_meter(&self) -> Option<MutexGuard<'_, Meter>> {
        let meter = self.meter.as_ref().filter(|_| self.leads_to_hub)?;
        Some(meter.lock())
    }

    /// Returns the size of a train that waits for this path.
    fn waiting_train(&self) -> Option<u64> {
        self.train_meter()?.waiting_train()
    }

    fn is_held(&self) -> bool {
        let Some(acks) = self.acks.as_ref().map(Shared::lock) else {
            return false;
        };
        let is_new =
            |hold: Hold| acks.newest_sent < Some(hold.proof_from) && Instant::now() < hold.until;
        let is_told = |(path, until)| path == self.path && Instant::now() < until;
        self.hold.is_some_and(is_new) || acks.held.is_some_and(is_told)
    }
}

impl Controller for Recovering {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        pn: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        let limit = (rtt.min() * INFLATED_RTT_FACTOR).max(MIN_INFLATED_RTT);
        // The estimate does not include this acknowledgement yet.
        let delay = now.saturating_duration_since(sent);
        (self.last_ack, self.is_ack_late) = (now, delay > limit);
        self.newest_acknowledged = self.newest_acknowledged.max(sent);
        (self.rtt, self.may_answer_at) = (rtt.get(), now + ANSWER_AFTER_ACK);
        if rtt.min() >= LOCAL_RTT {
            ACKNOWLEDGED_BYTES.fetch_add(bytes, Ordering::Relaxed);
            self.random_loss.on_ack(rtt.conservative(), rtt.min());
            if let Some(meter) = &self.meter {
                let arrival = Arrival {
                    path: self.path,
                    leads_to_hub: self.leads_to_hub,
                    bytes,
                    sent,
                    min_rtt: rtt.min(),
                    has_backlog: !app_limited,
                };
                meter.lock().on_ack(arrival, now);
            }
        }
        let network_delay = delay.saturating_sub(MAX_ACK_DELAY);
        self.outage.on_ack(now, network_delay, rtt.min());
        if !app_limited {
            self.ceiling.on_ack(bytes, delay, rtt.min());
        }
        if let Some(crowd) = &self.crowd
            && self.spacing.has_losses()
        {
            // The estimate ignores a single late packet, and `delay` shows at once that a queue is gone.
            let queue_delay = network_delay.min(rtt.get()).saturating_sub(rtt.min());
            self.spacing.on_ack(&mut crowd.lock(), now, queue_delay);
        }
        let period = match rtt.min() < LOCAL_RTT {
            true => LOCAL_RTT,
            false => limit,
        };
        self.period = (self.is_ack_late || rtt.get() > period).then_some(period);
        let has_gap = self.gap().is_some();
        if has_gap && !app_limited {
            self.outage.on_blocked();
        }
        // A window that grew during the gaps would be sent in one burst when they end.
        let is_window_unused = app_limited || has_gap;
        self.inner
            .on_ack(now, sent, bytes, pn, is_window_unused, rtt);
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        if let Some(period) = self.period {
            let rate = metrics.congestion_window as f64 / period.as_secs_f64();
            metrics.pacing_rate = Some(rate as u64);
        }
        if let Some(gap) = self.gap() {
            let rate = f64::from(self.mtu) / gap.as_secs_f64();
            // A short gap must not speed the path up.
            if rate * self.rtt.as_secs_f64() < metrics.congestion_window as f64 {
                metrics.pacing_rate = Some(rate as u64);
            }
        }
        if self.waiting_train().is_some() {
            metrics.pacing_rate = Some(TRAIN_RATE);
        }
        metrics
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, largest_pn: u64) {
        self.inner.on_sent(now, bytes, largest_pn);
    }

    fn on_packet_sent(&mut self, now: Instant, bytes: u16, pn: u64) {
        self.may_answer_at = self.may_answer_at.max(now + ANSWER_AFTER_PACKET);
        self.last_sent = now;
        self.outage.on_sent(now);
        if let Some(mut meter) = self.train_meter() {
            meter.on_sent_to_hub(self.path, bytes.into(), now);
        }
        self.inner.on_packet_sent(now, bytes, pn);
    }

    fn on_cwnd_limited(&mut self) {
        self.outage.on_blocked();
        self.inner.on_cwnd_limited();
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_acked: Option<u64>,
    ) {
        Place::Acknowledgement.pass();
        if let Some(acks) = &self.acks {
            let mut acks = acks.lock();
            acks.last = Some(now);
            acks.newest_sent = acks.newest_sent.max(Some(self.newest_acknowledged));
            acks.paths += usize::from(!self.has_ack);
            (self.has_ack, self.hold) = (true, None);
        }
        self.min_window = match self.is_ack_late {
            true => in_flight + u64::from(self.mtu),
            false => 0,
        };
        self.inner
            .on_end_acks(now, in_flight, app_limited, largest_acked);
        self.restart_after_outage(now);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        is_ecn: bool,
        lost_bytes: u64,
        largest_lost: u64,
    ) {
        let is_explained = self.random_loss.is_likely() || self.outage.explains(sent);
        if !is_persistent && !is_ecn && is_explained {
            return;
        }
        self.inner
            .on_congestion_event(now, sent, is_persistent, is_ecn, lost_bytes, largest_lost);
        if is_ecn || self.inner.window() >= self.inner.initial_window() {
            self.outage.on_congestion();
        } else {
            self.outage.on_collapse(now, is_persistent);
            self.restart_after_outage(now);
        }
    }

    fn on_packet_lost(&mut self, lost_bytes: u16, pn: u64, now: Instant) {
        // A packet that holds only acknowledgements has no size here, and its arrival is not reported.
        if lost_bytes > 0 && self.inner.window() <= 2 * self.inner.initial_window() {
            self.spacing.on_loss();
        }
        if lost_bytes > 0 {
            self.random_loss.on_loss();
        }
        self.inner.on_packet_lost(lost_bytes, pn, now);
    }

    fn on_spurious_congestion_event(&mut self) {
        self.inner.on_spurious_congestion_event();
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.inner.on_mtu_update(new_mtu);
    }

    fn on_ack_frequency_update(&mut self, threshold: u64, max_ack_delay: Duration) {
        self.inner.on_ack_frequency_update(threshold, max_ack_delay);
    }

    fn window(&self) -> u64 {
        match self.is_held() {
            true => 1, // less than a packet
            false if self.may_answer() || self.is_keep_alive_due() => u32::MAX.into(),
            false => {
                let usual = self.inner.window().min(self.ceiling.bytes());
                usual.max(self.min_window) + self.waiting_train().unwrap_or(0)
            }
        }
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            config: self.config.clone(),
            acks: self.acks.clone(),
            crowd: self.crowd.clone(),
            meter: self.meter.clone(),
            ..*self
        })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
