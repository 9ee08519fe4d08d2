//! Which losses a path forgets, because they were an outage and not congestion.

use std::time::{Duration, Instant};

use crate::wire::queue::Outage;

const RTT: Duration = Duration::from_millis(60);
const QUEUED_RTT: Duration = Duration::from_millis(160);
const PAUSE: Duration = Duration::from_secs(3);

/// A path whose methods each send one flight, and return whether the path then starts anew.
struct Path {
    outage: Outage,
    now: Instant,
    rtt: Duration,
    fills_window: bool,
}

impl Path {
    fn new() -> Self {
        Self {
            outage: Outage::default(),
            now: Instant::now(),
            rtt: RTT,
            fills_window: false,
        }
    }

    fn deliver_after(&mut self, silence: Duration) -> bool {
        self.outage.on_sent(self.now);
        if self.fills_window {
            self.outage.on_blocked();
        }
        self.now += silence;
        self.outage.on_sent(self.now);
        self.now += self.rtt;
        self.outage.on_ack(self.now, self.rtt, RTT);
        self.outage.take_end()
    }

    fn deliver(&mut self) -> bool {
        self.deliver_after(Duration::ZERO)
    }

    fn lose_for(&mut self, silence: Duration) -> bool {
        let has_restarted = self.deliver_after(silence);
        self.outage.on_collapse(self.now, silence >= PAUSE);
        self.outage.take_end() || has_restarted
    }
}

#[test]
fn a_calm_path_restarts_once_after_each_outage_even_if_that_filled_its_window() {
    let mut path = Path::new();
    for (silence, fills_window) in [(PAUSE, false), (RTT, false), (PAUSE, true)] {
        assert!(!path.deliver());
        path.fills_window = fills_window;
        assert!(path.lose_for(silence));
        path.now += PAUSE;
    }
}

#[test]
fn an_outage_explains_only_the_packets_from_before_its_end() {
    let mut path = Path::new();
    path.lose_for(PAUSE);
    assert!(path.outage.explains(path.now - RTT));
    assert!(!path.outage.explains(path.now));
}

#[test]
fn a_path_with_little_in_flight_backs_off_for_as_long_as_it_meets_a_queue() {
    let mut path = Path::new();
    path.rtt = QUEUED_RTT;
    assert!(!path.lose_for(PAUSE));
    path.now += PAUSE;
    assert!(!path.deliver());
    path.rtt = RTT;
    assert!(path.deliver());
}

#[test]
fn a_path_that_keeps_losing_packets_backs_off_without_a_queue() {
    let mut path = Path::new();
    path.lose_for(PAUSE);
    assert!((0..10).all(|_| !path.lose_for(PAUSE)));
    path.now += PAUSE;
    assert!(path.deliver());
}

#[test]
fn a_path_with_a_backlog_backs_off_without_a_queue() {
    let mut path = Path::new();
    path.fills_window = true;
    path.deliver();
    assert!(!path.lose_for(PAUSE));
    assert!((0..100).all(|_| !path.deliver()));
}

#[test]
fn a_path_does_not_become_calm_by_waiting_for_its_window() {
    let mut path = Path::new();
    path.rtt = QUEUED_RTT;
    path.lose_for(PAUSE);
    path.outage.on_blocked();
    path.now += PAUSE;
    path.rtt = RTT;
    assert!(!path.deliver());
}

#[test]
fn congestion_is_remembered_after_a_pause() {
    let mut path = Path::new();
    path.fills_window = true;
    path.deliver();
    path.lose_for(PAUSE);
    path.lose_for(RTT);
    path.now += PAUSE;
    assert!(!path.deliver());

    path.lose_for(PAUSE);
    path.outage.on_congestion();
    path.now += PAUSE;
    assert!(!path.deliver());
}
