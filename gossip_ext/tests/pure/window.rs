//! The send window on a simulated link, in virtual time.

use std::collections::VecDeque;
use std::time::Duration;

use crate::wire::window::{PathSample, Permit, SendWindow};

const TICK: Duration = Duration::from_millis(1);
const SLOW: f64 = 32_000.0;
const FAT: f64 = 12_500_000.0;
const MEGABYTE: usize = 1_000_000;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A writer, and a link with one unbounded queue.
#[derive(Default)]
struct Link {
    window: SendWindow,
    now: Duration,
    bytes_per_second: f64,
    rtt: Duration,
    path: u64,
    /// Whether the queue is on the path, as with a relay, and not in QUIC's send buffer.
    relayed: bool,
    free_at: Duration,
    acks: VecDeque<(Duration, u64)>,
    waiting: usize,
    packets: f64,
    combined: usize,
}

impl Link {
    fn new(bytes_per_second: f64, rtt: Duration) -> Self {
        Self {
            bytes_per_second,
            rtt,
            ..Self::default()
        }
    }

    /// Returns how long a call would wait behind the events.
    fn queue(&self) -> Duration {
        self.free_at.saturating_sub(self.now)
    }

    fn tick(&mut self) {
        self.now += TICK;
        while let Some((_, end)) = self.acks.front().copied().filter(|(at, _)| *at <= self.now) {
            self.acks.pop_front();
            self.window.on_released(self.now, end);
        }
        while self.waiting > 0 {
            if self.window.needs_sample() {
                let sample = PathSample {
                    path: self.path,
                    rtt: self.rtt + self.queue() * u32::from(self.relayed),
                    stream_frames: self.packets as u64,
                };
                self.window.on_sample(self.now, sample);
            }
            match self.window.permit(self.now, self.waiting) {
                Permit::Write(bytes) => self.write(bytes.min(self.waiting)),
                Permit::Full => return,
                Permit::CombineUntil(_) => return self.combined += 1,
            }
        }
    }

    fn write(&mut self, mut bytes: usize) {
        self.waiting -= bytes;
        let packets = bytes as f64 / 1_170.0;
        let alone = self.relayed || self.queue().is_zero();
        self.packets += if alone { packets.ceil() } else { packets };
        while bytes > 0 {
            let piece = self.window.piece(bytes);
            bytes -= piece;
            self.free_at = self.free_at.max(self.now)
                + Duration::from_secs_f64(piece as f64 / self.bytes_per_second);
            if let Some(end) = self.window.on_write(self.now, piece, true) {
                self.acks.push_back((self.free_at + self.rtt, end));
            }
        }
    }

    /// Offers `bytes` every `interval` ticks. Returns the longest queue, and the share of the link that was used.
    fn offer(&mut self, bytes: usize, interval: usize, seconds: usize) -> (Duration, f64) {
        let (mut longest, mut busy) = (Duration::ZERO, 0);
        for tick in 0..seconds * 1_000 {
            self.waiting += if tick % interval == 0 { bytes } else { 0 };
            self.tick();
            longest = longest.max(self.queue());
            busy += usize::from(!self.queue().is_zero());
        }
        (longest, busy as f64 / (seconds * 1_000) as f64)
    }

    /// Returns the time until a burst has been handed to QUIC, and then lets the link fall idle.
    fn burst(&mut self, bytes: usize) -> Duration {
        let began = self.now;
        self.waiting += bytes;
        while self.waiting > 0 {
            self.tick();
        }
        let took = self.now - began;
        self.offer(0, 1, 10);
        took
    }
}

#[test]
fn an_overload_fills_a_slow_link_and_keeps_its_queue_short() {
    for relayed in [false, true] {
        for (bytes, interval) in [(2 * MEGABYTE, 60_000), (200, 1), (200, 5), (1_400, 30)] {
            let mut link = Link::new(SLOW, ms(100));
            link.relayed = relayed;
            let (queue, used) = link.offer(bytes, interval, 50);
            assert!(queue < ms(2_000), "{relayed} {bytes} {interval}: {queue:?}");
            assert!(used > 0.99, "{relayed} {bytes} {interval}: {used}");
        }
    }
}

#[test]
fn a_call_does_not_wait_for_long_on_a_small_share_of_a_slow_link() {
    let mut link = Link::new(SLOW / 16.0, ms(100));
    link.offer(2 * MEGABYTE, 60_000, 30);
    let (queue, used) = link.offer(0, 1, 30);
    assert!(queue < ms(4_000), "{queue:?}");
    assert!(used > 0.99, "{used}");
}

#[test]
fn light_traffic_does_not_widen_the_window_for_a_later_backlog() {
    for bytes in [200, 4_000] {
        let mut link = Link::new(SLOW, ms(100));
        link.offer(bytes, bytes / 4, 300);
        assert!(link.offer(2 * MEGABYTE, 60_000, 30).0 < ms(2_000));
    }
}

#[test]
fn small_events_are_never_delayed_on_a_link_with_capacity() {
    for (bytes, interval) in [(200, 1), (200, 100), (1_400, 1_000)] {
        let mut link = Link::new(FAT, ms(50));
        link.offer(bytes, interval, 60);
        assert_eq!(link.combined, 0);
    }
}

#[test]
fn the_last_small_event_of_an_overload_is_sent() {
    let mut link = Link::new(SLOW, ms(100));
    while link.combined == 0 {
        link.waiting += 200;
        link.tick();
    }
    link.offer(0, 1, 1);
    assert_eq!(link.waiting, 0);
}

#[test]
fn a_later_burst_on_a_fat_link_is_written_immediately() {
    let mut link = Link::new(FAT, ms(50));
    assert!(link.burst(MEGABYTE) < 6 * ms(55), "QUIC's slow start");
    link.burst(MEGABYTE);
    link.offer(2_000, 1_000, 60);
    assert_eq!(link.burst(MEGABYTE), TICK);
}

#[test]
fn one_late_acknowledgement_barely_narrows_the_window() {
    let mut link = Link::new(FAT, ms(50));
    link.burst(4 * MEGABYTE);
    link.free_at = link.now + ms(8_000);
    link.burst(2_000);
    assert_eq!(link.burst(MEGABYTE), TICK);
}

#[test]
fn a_long_path_is_filled_also_after_a_change_from_a_short_one() {
    let mut link = Link::new(250_000.0, ms(5));
    link.offer(1_000, 1, 5);
    (link.path, link.rtt) = (1, ms(1_500));
    link.offer(1_000, 1, 15);
    assert!(link.offer(1_000, 1, 20).1 > 0.99);
}

#[test]
fn the_window_narrows_when_the_link_becomes_slow() {
    let mut link = Link::new(FAT, ms(50));
    link.burst(4 * MEGABYTE);
    link.bytes_per_second = SLOW;
    link.offer(10 * MEGABYTE, 100_000, 100);
    assert!(link.offer(0, 1, 20).0 < ms(2_000));
}

#[test]
fn a_chunk_that_is_dropped_early_is_not_acknowledged_before_earlier_ones() {
    let mut window = SendWindow::default();
    let first = window.on_write(ms(0), 20_000, true).unwrap();
    let second = window.on_write(ms(0), 20_000, true).unwrap();
    assert!(!window.on_released(ms(1), second));
    assert_eq!(window.permit(ms(1), 5_000), Permit::Full);
    assert_eq!(window.acknowledged(), 0);
    assert!(window.on_released(ms(2), first));
    assert_eq!(window.acknowledged(), second);
}

#[test]
fn bytes_that_flow_control_blocks_await_no_acknowledgement() {
    let mut window = SendWindow::default();
    window.on_write(ms(0), 5_000, true);
    assert!(!window.awaits_acknowledgement(4_999));
    assert!(window.awaits_acknowledgement(5_000));
}
