//! The limits on what a path sends into a full link.

use std::time::{Duration, Instant};

use crate::wire::queue::{Ceiling, Crowd, RandomLoss, Spacing};

const RTT: Duration = Duration::from_millis(100);
const QUEUE: Duration = Duration::from_millis(100);

/// Sends a full window, and returns how long its acknowledgement took.
fn round_trip(ceiling: &mut Ceiling, bytes_per_second: f64) -> Duration {
    let delay = RTT.max(Duration::from_secs_f64(
        ceiling.bytes() as f64 / bytes_per_second,
    ));
    ceiling.on_ack(ceiling.bytes(), delay, RTT);
    delay
}

/// Returns the gap after `paths` have each delivered `rate` packets a second, and lost one after every `nth`.
fn gap(paths: usize, rate: u32, nth: u32, queue_delay: Duration) -> Option<Duration> {
    let (mut crowd, mut paths) = (Crowd::default(), vec![Spacing::default(); paths]);
    let began = Instant::now();
    for packet in 1..=200 {
        for path in &mut paths {
            path.on_ack(
                &mut crowd,
                began + Duration::from_secs(1) * packet / rate,
                queue_delay,
            );
            if packet % nth == 0 {
                path.on_loss();
            }
        }
    }
    paths[0].gap(&crowd)
}

#[test]
fn the_ceiling_keeps_up_with_slow_start_and_falls_when_the_link_becomes_slow() {
    let mut ceiling = Ceiling::default();
    for _ in 0..6 {
        let before = ceiling.bytes();
        round_trip(&mut ceiling, 12_500_000.0);
        assert_eq!(ceiling.bytes(), 2 * before);
    }
    let delays = [32_000.0; 20].map(|rate| round_trip(&mut ceiling, rate));
    assert!(
        delays[8..].iter().all(|delay| delay.as_secs() == 1),
        "{delays:?}"
    );
}

#[test]
fn the_ceiling_of_gossip_fills_a_line_and_leaves_its_queue_short() {
    for rate in [32_000.0, 1_250_000.0] {
        let mut ceiling = Ceiling::for_gossip();
        let delays = [rate; 20].map(|rate| round_trip(&mut ceiling, rate));
        let is_short = |delay: &Duration| (RTT * 2..RTT * 5).contains(delay);
        assert!(delays[10..].iter().all(is_short), "{delays:?}");
    }
}

#[test]
fn only_many_starved_paths_with_heavy_loss_behind_a_queue_are_spaced() {
    assert!(gap(100, 2, 2, QUEUE) > Some(5 * RTT));
    assert_eq!(gap(3, 2, 2, QUEUE), None);
    assert_eq!(gap(100, 20, 2, QUEUE), None);
    assert_eq!(gap(100, 2, 20, QUEUE), None);
    assert_eq!(gap(100, 2, 2, Duration::ZERO), None);
}

#[test]
fn a_gap_never_looks_like_silence() {
    assert_eq!(gap(100, 1, 1, 100 * QUEUE), Some(Duration::from_secs(1)));
}

#[test]
fn loss_is_random_only_while_it_is_rare_and_meets_no_queue() {
    let is_random = |one_in: u32, rtt: u64| {
        let mut loss = RandomLoss::default();
        for packet in 1..=1_000 {
            loss.on_ack(Duration::from_millis(rtt), Duration::from_millis(80));
            if packet % one_in == 0 {
                loss.on_loss();
            }
        }
        loss.is_likely()
    };
    assert!(is_random(100, 85));
    assert!(!is_random(100, 120));
    assert!(!is_random(20, 85));
}
