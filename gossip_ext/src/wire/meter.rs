//! Estimates what a spoke's line can send (its *uplink*), from the acknowledgements on all its distant paths.
//!
//! 1. Whatever the line has carried, it can carry.
//! 2. If data waits, and every packet to several peers meets a long queue, that queue is the line's own. The line can
//!    then carry no more. With one peer, the queue may be at that peer's end.
//! 3. A *train* is padding that is sent at once. Its last packet is late by the time that the line needs for all. Any
//!    other delay only lowers the estimate, but a shaper that lets short bursts pass raises it.

use std::time::{Duration, Instant};

/// The time over which a rate is measured. It is several round trips, because acknowledgements arrive in bunches.
const INTERVAL: Duration = Duration::from_millis(300);

/// The wait from which a queue is long. Gossip lets it grow to twice as much (`Ceiling` in queue.rs).
const LONG_QUEUE: Duration = Duration::from_millis(100);

/// The bytes a second from which traffic gives a first estimate. Less only shows that there was little to send.
const MIN_TELLING_RATE: f64 = 1_000_000.0;

/// The least size of a full packet, and the least bytes in those from which an interval can show a full line.
const FULL_PACKET_BYTES: u64 = 1_000;
const MIN_BACKLOG_BYTES: u64 = 5 * FULL_PACKET_BYTES;

/// The longest round trip within a site (`LOCAL_ROUND_TRIP` in broker/protocol/gossip/sites.py).
const SITE_RTT: Duration = Duration::from_millis(30);

/// The shortest time for a train that can be told from jitter.
const MIN_TRAIN_TIME: Duration = Duration::from_millis(2);

/// The time after which a train that could not be sent, or was lost, is forgotten.
const TRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The arrival of one packet at a peer.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    /// Identifies the packet's path.
    pub path: u64,
    /// Whether that path leads to the hub.
    pub leads_to_hub: bool,
    /// The packet's size.
    pub bytes: u64,
    /// When it was sent.
    pub sent: Instant,
    /// The path's shortest round trip.
    pub min_rtt: Duration,
    /// Whether more data was waiting for the path.
    pub has_backlog: bool,
}

#[derive(Debug)]
struct Interval {
    began: Instant,
    bytes: u64,
    first_path: u64,
    has_other_path: bool,
    /// The bytes in full packets behind which more data waited.
    backlog_bytes: u64,
}

impl Interval {
    /// Adds a packet to the current interval, and returns the one that it ends, if any.
    fn add(current: &mut Option<Self>, arrival: Arrival, now: Instant) -> Option<Self> {
        let ended = current.take_if(|interval| now >= interval.began + INTERVAL);
        let interval = current.get_or_insert(Self {
            began: now,
            bytes: 0,
            first_path: arrival.path,
            has_other_path: false,
            backlog_bytes: 0,
        });
        interval.bytes += arrival.bytes;
        interval.has_other_path |= arrival.path != interval.first_path;
        if arrival.has_backlog && arrival.bytes >= FULL_PACKET_BYTES {
            interval.backlog_bytes += arrival.bytes;
        }
        ended
    }

    fn rate(&self, now: Instant) -> f64 {
        self.bytes as f64 / (now - self.began).as_secs_f64()
    }
}

#[derive(Debug)]
struct Train {
    bytes: u64,
    unsent: u64,
    arrived: u64,
    ordered_at: Instant,
    /// The path that carries the train, and when its first packet left.
    departure: Option<(u64, Instant)>,
}

/// The estimate of one endpoint's uplink.
#[derive(Debug, Default)]
pub struct Meter {
    rate: Option<f64>,
    /// All recent packets, for rule 1.
    traffic: Option<Interval>,
    /// Those since the last one that met no long queue, for rule 2.
    queued: Option<Interval>,
    train: Option<Train>,
    hub_rtt: Duration,
}

impl Meter {
    /// Returns the estimate in bytes a second, if there is one.
    pub fn rate(&self) -> Option<f64> {
        self.rate
    }

    /// Takes the next bytes that are sent to the hub for a train.
    pub fn expect_train(&mut self, bytes: u64, now: Instant) {
        self.train = Some(Train {
            bytes,
            unsent: bytes,
            arrived: 0,
            ordered_at: now,
            departure: None,
        });
    }

    /// Returns the size of a train that has yet to leave. Neither pacing nor the congestion window may hold it up.
    pub fn waiting_train(&self) -> Option<u64> {
        let train = self.train.as_ref().filter(|train| train.unsent > 0)?;
        Some(train.bytes)
    }

    /// Records a packet that was sent to the hub.
    pub fn on_sent_to_hub(&mut self, path: u64, bytes: u64, now: Instant) {
        self.train
            .take_if(|train| now > train.ordered_at + TRAIN_TIMEOUT);
        if let Some(train) = &mut self.train {
            train.departure.get_or_insert((path, now));
            train.unsent = train.unsent.saturating_sub(bytes);
        }
    }

    /// Records that a packet was acknowledged.
    pub fn on_ack(&mut self, arrival: Arrival, now: Instant) {
        if arrival.leads_to_hub {
            self.hub_rtt = arrival.min_rtt;
        } else if arrival.min_rtt < self.hub_rtt.min(SITE_RTT) {
            return; // a neighbour in the same shop, whose packets do not cross the line
        }
        self.time_train(arrival, now);
        if let Some(interval) = Interval::add(&mut self.traffic, arrival, now) {
            let rate = interval.rate(now);
            if self.rate.is_some() || rate >= MIN_TELLING_RATE {
                self.raise(rate);
            }
        }
        if now < arrival.sent + arrival.min_rtt + LONG_QUEUE {
            self.queued = None;
        } else if let Some(interval) = Interval::add(&mut self.queued, arrival, now) {
            // After a pause, an outage may have delayed the packets.
            let is_steady = now < interval.began + 2 * INTERVAL;
            // A full downlink delays acknowledgements too, however little this end sends.
            let has_backlog = interval.backlog_bytes >= MIN_BACKLOG_BYTES.max(interval.bytes / 2);
            if is_steady && has_backlog && interval.has_other_path {
                self.rate = Some(interval.rate(now));
            }
        }
    }

    /// Applies rule 3 from the middle of a train on, because its end may be lost or acknowledged late.
    fn time_train(&mut self, arrival: Arrival, now: Instant) {
        let Some(train) = &mut self.train else { return };
        let is_of_train =
            |(path, at): &(u64, Instant)| *path == arrival.path && arrival.sent >= *at;
        let Some((_, left_at)) = train.departure.filter(is_of_train) else {
            return;
        };
        train.arrived += arrival.bytes;
        if 2 * train.arrived > train.bytes {
            let time = (now - left_at).saturating_sub(arrival.min_rtt);
            let rate = train.arrived as f64 / time.max(MIN_TRAIN_TIME).as_secs_f64();
            self.train.take_if(|train| train.arrived >= train.bytes);
            self.raise(rate);
        }
    }

    fn raise(&mut self, rate: f64) {
        self.rate = Some(self.rate.map_or(rate, |before| before.max(rate)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(40);
    const PACKET: u64 = 1_000;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn arrival(path: u64, sent: Instant) -> Arrival {
        Arrival {
            path,
            leads_to_hub: path == 0,
            bytes: PACKET,
            sent,
            min_rtt: RTT,
            has_backlog: true,
        }
    }

    /// Sends ten packets at once through a line that needs `gap` for each.
    fn train(meter: &mut Meter, began: Instant, gap: Duration) {
        meter.expect_train(10 * PACKET, began);
        for _ in 0..10 {
            assert_eq!(meter.waiting_train(), Some(10 * PACKET));
            meter.on_sent_to_hub(0, PACKET, began);
        }
        assert_eq!(meter.waiting_train(), None);
        (1..=10).for_each(|n| meter.on_ack(arrival(0, began), began + RTT + n * gap));
    }

    /// Acknowledges 100 kB a second for two seconds, in turn on paths that have these queues.
    fn flow(meter: &mut Meter, began: Instant, queues: &[Duration]) {
        for (n, path) in (0..200).zip((0..queues.len()).cycle()) {
            let now = began + ms(1_000 + 10 * n);
            meter.on_ack(arrival(path as u64, now - RTT - queues[path]), now);
        }
    }

    fn kilobytes(meter: &Meter) -> Option<u64> {
        meter.rate().map(|rate| (rate / 1e3).round() as u64)
    }

    #[test]
    fn a_train_shows_the_rate_of_the_line() {
        for (gap, rate) in [(ms(8), 125), (ms(1), 1_000), (Duration::ZERO, 5_000)] {
            let mut meter = Meter::default();
            train(&mut meter, Instant::now(), gap);
            assert_eq!(kilobytes(&meter), Some(rate));
        }
    }

    #[test]
    fn a_queue_on_every_path_corrects_a_train() {
        let (mut meter, began) = (Meter::default(), Instant::now());
        train(&mut meter, began, ms(1));
        flow(&mut meter, began, &[ms(200), ms(200)]);
        assert_eq!(kilobytes(&meter), Some(100));
    }

    #[test]
    fn a_queue_at_a_peer_lowers_nothing() {
        for queues in [&[ms(200)][..], &[ms(200), ms(200), ms(0)]] {
            let (mut meter, began) = (Meter::default(), Instant::now());
            train(&mut meter, began, ms(1));
            flow(&mut meter, began, queues);
            assert_eq!(kilobytes(&meter), Some(1_000));
        }
    }

    #[test]
    fn small_packets_behind_a_full_downlink_lower_nothing() {
        let (mut meter, began) = (Meter::default(), Instant::now());
        train(&mut meter, began, ms(1));
        for (n, now) in (100..300).map(|n| (n, began + ms(10 * n))) {
            let small = Arrival {
                bytes: 200,
                ..arrival(n % 2, now - ms(500))
            };
            meter.on_ack(small, now);
        }
        assert_eq!(kilobytes(&meter), Some(1_000));
    }

    #[test]
    fn traffic_within_a_site_says_nothing_about_its_line() {
        let (mut meter, began) = (Meter::default(), Instant::now());
        train(&mut meter, began, ms(50));
        for now in (1_000..2_000).map(|n| began + ms(n)) {
            let min_rtt = ms(5);
            let local = Arrival {
                min_rtt,
                ..arrival(1, now - min_rtt)
            };
            meter.on_ack(local, now);
        }
        assert_eq!(kilobytes(&meter), Some(20));
    }

    #[test]
    fn light_traffic_gives_no_estimate_but_raises_a_low_one() {
        let (mut meter, began) = (Meter::default(), Instant::now());
        flow(&mut meter, began, &[ms(0)]);
        assert_eq!(meter.rate(), None);
        train(&mut meter, began + ms(5_000), ms(50));
        assert_eq!(kilobytes(&meter), Some(20));
        flow(&mut meter, began + ms(6_000), &[ms(0)]);
        assert_eq!(kilobytes(&meter), Some(100));
    }
}
