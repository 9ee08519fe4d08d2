//! Tests of when a batch or a write is delayed (`wire/pace.rs`).

use std::time::Duration;

use crate::wire::pace::{BatchPacer, MAX_BATCH_DELAY, MAX_UNREAD_WRITES, WriteThrottle};

const MS: Duration = Duration::from_millis(1);

/// Publishes `events` events at intervals of `apart`. Returns the longest delay and the number of batches.
fn publish(events: u32, apart: Duration, jitter: impl Fn(u32) -> Duration) -> (Duration, usize) {
    let mut pace = BatchPacer::default();
    let (mut longest, mut batches) = (Duration::ZERO, 0);
    let mut open: Option<(Duration, Duration, usize)> = None;
    for number in 0..events {
        let now = apart * number + jitter(number);
        if let Some((began, due, count)) = open.take_if(|(_, due, _)| *due <= now) {
            pace.record_sent(began, count);
            longest = longest.max(due - began);
            batches += 1;
        }
        match &mut open {
            Some((_, _, count)) => *count += 1,
            None if pace.should_delay(now) => open = Some((now, now + MAX_BATCH_DELAY, 1)),
            None => {
                pace.record_sent(now, 1);
                batches += 1;
            }
        }
    }
    (longest, batches + usize::from(open.is_some()))
}

#[test]
fn the_first_event_and_one_after_a_pause_are_not_delayed() {
    let mut pace = BatchPacer::default();
    assert!(!pace.should_delay(Duration::ZERO));
    pace.record_sent(Duration::ZERO, 3);
    assert!(!pace.should_delay(MAX_BATCH_DELAY * 3));
}

#[test]
fn a_slow_publisher_is_never_delayed() {
    for apart in [5, 6, 10, 11, 50] {
        assert_eq!(
            publish(1_000, MS * apart, |_| Duration::ZERO),
            (Duration::ZERO, 1_000),
            "{apart} ms apart"
        );
    }
}

/// At 100 events a second with an occasionally late timer, one delayed batch does not delay the next.
#[test]
fn a_late_event_delays_at_most_one_more() {
    let (_, batches) = publish(1_000, MS * 10, |number| {
        if number % 100 == 99 {
            MS * 7
        } else {
            Duration::ZERO
        }
    });
    assert!(batches >= 990, "{batches}");
}

#[test]
fn frequent_events_are_batched() {
    let (longest, batches) = publish(1_000, MS, |_| Duration::ZERO);
    assert_eq!(longest, MAX_BATCH_DELAY);
    assert!(batches <= 1_000 / 5 + 1, "{batches}");
    let (_, batches) = publish(1_000, MS / 10, |_| Duration::ZERO);
    assert!(batches <= 1_000 / 50 + 1, "{batches}");
}

/// Writes `bytes` every `apart` for `time` to a peer that reads nothing, and returns the number of writes.
fn write(apart: Duration, time: Duration, bytes: usize) -> u32 {
    let mut unread = WriteThrottle::default();
    let (mut now, mut writes) = (Duration::ZERO, 0);
    while now < time {
        now += unread.delay(now, bytes).unwrap_or_default();
        unread.record_write(now, 0);
        writes += 1;
        now += apart;
    }
    writes
}

#[test]
fn small_writes_to_a_silent_peer_are_throttled() {
    let writes = write(MS / 50, Duration::from_secs(8), 50);
    assert!(writes > MAX_UNREAD_WRITES && writes < 2_000, "{writes}");
}

#[test]
fn large_or_rare_writes_are_not_delayed() {
    assert_eq!(write(MS / 50, MS * 20, 16 * 1024), 1_000);
    assert_eq!(write(MS * 5, MS * 5_000, 50), 1_000);
}

#[test]
fn writes_to_a_responding_peer_are_not_delayed() {
    let mut unread = WriteThrottle::default();
    for number in 0..10_000 {
        assert_eq!(unread.delay(Duration::ZERO, 50), None, "{number}");
        unread.record_write(Duration::ZERO, u64::from(number / (MAX_UNREAD_WRITES - 1)));
    }
}
