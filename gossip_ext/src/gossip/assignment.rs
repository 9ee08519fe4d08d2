//! The neighbours that a hub has assigned to a node in one swarm, and the recent payloads that a new child may lack.
//! `node.rs` acts on both.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use iroh::PublicKey;
use tokio::time::Instant;

use crate::wire::batch::{self, HASH_BYTES};

/// The first and the longest pause between requests for missing links.
const FIRST_RETRY: Duration = Duration::from_millis(500);
const MAX_RETRY: Duration = Duration::from_secs(120);

/// The most payloads whose ids are remembered: four times the 2 MiB that a hub has in flight, in full messages.
const MAX_RECENT: usize = 256;

/// The bytes of an id in a summary. A collision only leaves a gap, which the hub repairs.
const SHORT_ID_BYTES: usize = 4;

/// How long a burst stays cached. The hub needs several seconds to replace a parent that is dead or slow.
const BURST_RETENTION: Duration = Duration::from_secs(15);
/// The size from which a payload is part of a burst, and the most bytes that are cached for that long.
const BURST_PAYLOAD_BYTES: usize = 2048;
const MAX_BURST_BYTES: usize = 3 * 1024 * 1024;

/// The time for which a parent keeps its payloads for a new child that has yet to link. It must outlast the wait for a
/// slow shop, in which the hub holds that child's stream back. A later child has its stream.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

/// The id of a payload: its hash.
pub type PayloadId = [u8; HASH_BYTES];

/// What an assigned neighbour is to this node. A spare sends only announcements, until it is asked for payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The neighbour towards the hub.
    Parent,
    /// A neighbour away from the hub.
    Child,
    /// A neighbour outside the tree.
    Spare,
}

/// The neighbours that this node should have.
#[derive(Debug, Default)]
pub struct Assignment {
    /// Each assigned neighbour's role.
    pub roles: BTreeMap<PublicKey, Role>,
    /// For each child, when it was assigned, and how many payloads this node had by then.
    children_since: BTreeMap<PublicKey, (Instant, u64)>,
    /// When the missing links are next requested, and the pause before that.
    pub retry: Option<(Instant, Duration)>,
    /// When the links return to their roles, unless another payload arrives first.
    pub restore_at: Option<Instant>,
}

impl Assignment {
    /// Replaces the roles, and returns the former ones. This node has had `payloads` so far.
    pub fn replace(
        &mut self,
        roles: BTreeMap<PublicKey, Role>,
        payloads: u64,
        now: Instant,
    ) -> BTreeMap<PublicKey, Role> {
        let children = roles.iter().filter(|(_, role)| **role == Role::Child);
        let since = |peer| *self.children_since.get(peer).unwrap_or(&(now, payloads));
        self.children_since = children.map(|(peer, _)| (*peer, since(peer))).collect();
        std::mem::replace(&mut self.roles, roles)
    }

    /// Returns the number of the first payload that a new child would have had, if it had linked immediately.
    pub fn owed_from(&self, peer: &PublicKey, now: Instant) -> Option<u64> {
        let (assigned_at, first) = self.children_since.get(peer)?;
        (now < *assigned_at + CATCH_UP_TIME).then_some(*first)
    }

    /// Schedules a request for the missing links: soon, or after twice the `last` pause.
    pub fn retry_after(&mut self, last: Option<Duration>, now: Instant) {
        let pause = last.map_or(FIRST_RETRY, |last| (2 * last).min(MAX_RETRY));
        self.retry = Some((now + pause, pause));
    }

    /// Returns the earlier of the two deadlines.
    pub fn next_due(&self) -> Option<Instant> {
        let retry = self.retry.map(|(at, _)| at);
        retry.into_iter().chain(self.restore_at).min()
    }
}

/// The ids of the newest payloads, in their order of arrival. The payloads themselves are in iroh-gossip's cache.
#[derive(Debug, Default)]
pub struct Recent {
    ids: VecDeque<PayloadId>,
    /// The number of payloads so far, which is also the number of the next.
    pub count: u64,
    /// The bytes since the cache was last trimmed, and when the last payload of a burst arrived.
    bytes: usize,
    burst_at: Option<Instant>,
    /// The `count` after that payload.
    burst_end: u64,
}

impl Recent {
    /// Records a new payload.
    pub fn push(&mut self, content: &[u8], now: Instant) {
        if self.ids.len() == MAX_RECENT {
            self.ids.pop_front();
        }
        self.ids.push_back(batch::hash(content));
        self.count += 1;
        self.bytes += content.len();
        if content.len() >= BURST_PAYLOAD_BYTES {
            self.burst_at = Some(now);
            self.burst_end = self.count;
        }
    }

    /// Returns whether any payload from this number on belongs to a burst.
    pub fn has_burst_from(&self, first: u64) -> bool {
        self.burst_end > first
    }

    /// Returns whether there has been no payload.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Returns the beginnings of the newest ids, in up to `max_bytes`.
    pub fn summary(&self, max_bytes: usize) -> Vec<u8> {
        let newest = self.ids.iter().rev().take(max_bytes / SHORT_ID_BYTES);
        newest
            .flat_map(|id| &id[..SHORT_ID_BYTES])
            .copied()
            .collect()
    }

    /// Returns the ids that another node's summary lacks, from the first on that both have or that it is owed.
    pub fn missed(&self, summary: &[u8], owed_from: Option<u64>) -> Vec<PayloadId> {
        let known: HashSet<_> = summary.chunks(SHORT_ID_BYTES).take(MAX_RECENT).collect();
        let lacks = |id: &&PayloadId| !known.contains(&id[..SHORT_ID_BYTES]);
        let owed = owed_from.map_or(0, |first| (self.count - first) as usize);
        let before_owed = self.ids.len().saturating_sub(owed);
        let before_shared = self.ids.iter().take_while(lacks).count();
        let candidates = self.ids.iter().skip(before_shared.min(before_owed));
        candidates.filter(lacks).copied().collect()
    }

    /// Decides whether the cache is trimmed now, or keeps a burst for longer.
    pub fn trim(&mut self, now: Instant) -> bool {
        let in_burst = self.burst_at.is_some_and(|at| now < at + BURST_RETENTION);
        let trim = !in_burst || self.bytes > MAX_BURST_BYTES;
        if trim {
            self.bytes = 0;
        }
        trim
    }
}
