//! Decides when a member of a swarm changes its position in iroh-gossip's broadcast tree (Plumtree).
//!
//! Plumtree requests a message from a neighbour a fixed time after that neighbour announced it (a graft), and tells a
//! neighbour that sends a duplicate to stop (a prune). On a real network, a burst waits in queues for longer than any
//! fixed time. Every graft then brings duplicates, and crossing prunes cut the member off. Three rules prevent that:
//!
//! 1. A graft waits until nothing new has arrived for some round trips. While messages arrive it waits longer, up to a
//!    limit, so that a member still leaves a parent that is too slow. With `patience`, that limit grows during a burst:
//!    the neighbour must be twice as fast as the parent, since on full links a graft only adds to the load.
//! 2. A neighbour is pruned only if the newest message came from another one, which has not been pruned.
//! 3. A prune stops one direction. The sender of a duplicate may have no other source than this member, so it keeps
//!    getting messages until it prunes this member in turn.

use std::collections::VecDeque;
use std::time::Duration;

/// The shortest wait before a graft. With less, a flood on one machine causes more duplicates.
pub const MIN_WAIT: Duration = Duration::from_millis(150);

/// Round trips without a new message before a graft: QUIC needs two or three to replace a lost packet, and a
/// parent that is some hops further from the origin as many again to begin a burst.
const SILENT_ROUND_TRIPS: u32 = 6;

/// Round trips that a graft waits while other messages arrive, and the longest wait in any case.
const BUSY_ROUND_TRIPS: u32 = 10;
const MAX_WAIT: Duration = Duration::from_millis(800);

/// The size from which a message is part of a burst, and the pause that ends one.
const BURST_MESSAGE_BYTES: usize = 6 * 1024;
const BURST_PAUSE: Duration = Duration::from_secs(4);

/// The longest wait that a burst can cause. A fifth of it applies in silence.
const MAX_BURST_WAIT: Duration = Duration::from_secs(20);

/// The most announced messages that are waited for. Beyond it, the oldest graft is due immediately.
const MAX_PENDING: usize = 16_384;

#[derive(Debug)]
struct Pending<T> {
    since: Duration,
    /// Whether a neighbour has been asked for this message already.
    retry: bool,
    timer: T,
}

/// The state of one member. `P` identifies a neighbour, and `T` is iroh-gossip's timer for one graft.
#[derive(Debug)]
pub struct Tree<P, T> {
    /// The least time that a graft waits while other messages arrive. It waits a tenth of that in silence.
    pub patience: Duration,
    pending: VecDeque<Pending<T>>,
    /// The sender of the newest message, and when it arrived.
    parent: Option<(P, Duration)>,
    /// When the first and the last message of the latest burst arrived.
    burst: Option<(Duration, Duration)>,
    /// Neighbours that this member has pruned, and those that have pruned it.
    pruned: Vec<P>,
    pruned_by: Vec<P>,
}

impl<P, T> Default for Tree<P, T> {
    fn default() -> Self {
        Self {
            patience: Duration::ZERO,
            pending: VecDeque::new(),
            parent: None,
            burst: None,
            pruned: Vec::new(),
            pruned_by: Vec::new(),
        }
    }
}

impl<P: PartialEq, T> Tree<P, T> {
    /// Records that a message arrived for the first time.
    pub fn received(&mut self, from: P, bytes: usize, now: Duration) {
        self.parent = Some((from, now));
        if bytes >= BURST_MESSAGE_BYTES {
            self.burst = Some((self.burst_began(now).unwrap_or(now), now));
        }
    }

    /// Returns whether large messages have just arrived.
    pub fn is_in_burst(&self, now: Duration) -> bool {
        self.burst_began(now).is_some()
    }

    /// Returns the beginning of the burst that was going on at a time, if any.
    fn burst_began(&self, at: Duration) -> Option<Duration> {
        let (began, last) = self.burst?;
        (at < last + BURST_PAUSE).then_some(began)
    }

    /// Holds the timer of a graft until [`Self::take_due`] returns it.
    pub fn hold(&mut self, timer: T, retry: bool, now: Duration) {
        self.pending.push_back(Pending {
            since: now,
            retry,
            timer,
        });
    }

    /// Returns when the oldest graft is due, if no message arrives in the meantime.
    pub fn next_due(&self, round_trip: Duration) -> Option<Duration> {
        let since = self.pending.front()?.since;
        if self.pending.len() > MAX_PENDING {
            return Some(since);
        }
        let silence = (round_trip * SILENT_ROUND_TRIPS).max(MIN_WAIT);
        let limit = (round_trip * BUSY_ROUND_TRIPS).clamp(MIN_WAIT, MAX_WAIT);
        let began = self.burst_began(since).filter(|_| !self.patience.is_zero());
        let age = since.saturating_sub(began.unwrap_or(since));
        let age = age.min(MAX_BURST_WAIT);
        let (silence, limit) = (
            silence.min(limit).max(self.patience / 10).max(age / 5),
            limit.max(self.patience).max(age),
        );
        let last = self.parent.as_ref().map_or(since, |(_, at)| *at);
        Some((since.max(last) + silence).min(since + limit))
    }

    /// Takes the oldest graft if it is due.
    pub fn take_due(&mut self, round_trip: Duration, now: Duration) -> Option<T> {
        self.next_due(round_trip).filter(|due| *due <= now)?;
        self.pending.pop_front().map(|pending| pending.timer)
    }

    /// Takes the grafts of all messages that nobody has been asked for. Call it when one graft was sent: the new parent
    /// sends only later messages by itself, and those would keep the others waiting.
    pub fn take_unasked(&mut self) -> Vec<T> {
        let pending = std::mem::take(&mut self.pending).into_iter();
        let (retries, unasked): (VecDeque<_>, _) = pending.partition(|pending| pending.retry);
        self.pending = retries;
        unasked.into_iter().map(|pending| pending.timer).collect()
    }

    /// Decides whether to prune a neighbour that sent a duplicate, and records it if so.
    pub fn prune(&mut self, peer: P) -> bool {
        if self.pruned.contains(&peer) {
            return true;
        }
        let parent = self.parent.as_ref().map(|(parent, _)| parent);
        if parent.is_some_and(|parent| *parent == peer || self.pruned.contains(parent)) {
            return false;
        }
        self.pruned.push(peer);
        true
    }

    /// Returns whether this member has pruned a neighbour.
    pub fn has_pruned(&self, peer: &P) -> bool {
        self.pruned.contains(peer)
    }

    /// Records that a neighbour is pruned although it has sent no duplicate.
    pub fn force_prune(&mut self, peer: P) {
        self.pruned.push(peer);
    }

    /// Records that a neighbour wants announcements only.
    pub fn pruned_by(&mut self, peer: P) {
        if self.wants_messages(&peer) {
            self.pruned_by.push(peer);
        }
    }

    /// Returns whether a neighbour should get whole messages and not just announcements.
    pub fn wants_messages(&self, peer: &P) -> bool {
        !self.pruned_by.contains(peer)
    }

    /// Records that an edge is pruned in neither direction: one end has grafted, or the peer is no neighbour.
    pub fn unprune(&mut self, peer: &P) {
        self.pruned.retain(|pruned| pruned != peer);
        self.pruned_by.retain(|pruned| pruned != peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(100);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn a_graft_waits_for_some_round_trips_of_silence() {
        let mut tree = Tree::<u8, _>::default();
        tree.hold("graft", false, ms(0));
        assert_eq!(tree.next_due(Duration::ZERO), Some(MIN_WAIT));
        assert_eq!(tree.take_due(ROUND_TRIP, ms(599)), None);
        assert_eq!(tree.take_due(ROUND_TRIP, ms(600)), Some("graft"));
        assert_eq!(tree.next_due(ROUND_TRIP), None);
    }

    #[test]
    fn arriving_messages_postpone_a_graft_up_to_a_limit() {
        let mut tree = Tree::default();
        tree.hold("graft", false, ms(0));
        tree.received(1, 1, ms(100));
        assert_eq!(tree.next_due(ROUND_TRIP), Some(ms(700)));
        tree.received(1, 1, ms(600));
        assert_eq!(tree.next_due(ROUND_TRIP), Some(MAX_WAIT));
    }

    #[test]
    fn patience_lengthens_both_waits() {
        let mut tree = Tree {
            patience: ms(20_000),
            ..Tree::default()
        };
        tree.hold("graft", false, ms(0));
        assert_eq!(tree.next_due(ROUND_TRIP), Some(ms(2_000)));
        tree.received(1, 1, ms(19_000));
        assert_eq!(tree.next_due(ROUND_TRIP), Some(ms(20_000)));
    }

    #[test]
    fn in_a_burst_a_neighbour_must_be_twice_as_fast_as_the_parent() {
        for (bytes, due) in [(32_000, 20_000), (200, 11_000)] {
            let mut tree = Tree {
                patience: ms(1_000),
                ..Tree::default()
            };
            (0..=10).for_each(|second| tree.received(1, bytes, ms(second * 1_000)));
            tree.hold("graft", false, ms(10_000));
            (11..=19).for_each(|second| tree.received(1, bytes, ms(second * 1_000)));
            assert_eq!(tree.next_due(ROUND_TRIP), Some(ms(due)));
        }
    }

    #[test]
    fn retries_stay_when_the_unasked_are_taken() {
        let mut tree = Tree::<u8, _>::default();
        tree.hold("first", false, ms(0));
        tree.hold("retry", true, ms(1));
        tree.hold("second", false, ms(2));
        assert_eq!(tree.take_unasked(), ["first", "second"]);
        assert_eq!(tree.take_due(ROUND_TRIP, ms(601)), Some("retry"));
    }

    #[test]
    fn two_parents_that_take_turns_are_not_both_pruned() {
        let mut tree = Tree::<_, ()>::default();
        tree.received('a', 1, ms(0));
        assert!(tree.prune('b'));
        tree.received('b', 1, ms(1));
        assert!(!tree.prune('a'));
        tree.unprune(&'b');
        assert!(tree.prune('a'));
    }

    #[test]
    fn the_parent_is_not_pruned_for_a_duplicate() {
        let mut tree = Tree::<_, ()>::default();
        tree.received('a', 1, ms(0));
        assert!(!tree.prune('a'));
    }

    #[test]
    fn a_pruned_neighbour_gets_messages_until_it_prunes_too() {
        let mut tree = Tree::<_, ()>::default();
        assert!(tree.prune('a') && tree.wants_messages(&'a'));
        tree.pruned_by('a');
        assert!(!tree.wants_messages(&'a'));
        tree.unprune(&'a');
        assert!(tree.wants_messages(&'a'));
    }
}
