//! The hash chain of a signer's batches for one publisher and epoch. The sender puts the hash of the previous batch
//! into each batch. The receiver uses the chain to detect duplicates, contradictions and excessive rates.
//!
//! [`Chains`] applies the rules below. Only `New` batches are delivered. Nothing is lost permanently, because gaps in a
//! publisher's sequence numbers are repaired over streams.
//!
//! 1. A batch whose sequence numbers have all been received is `Stale`, whoever resends it and whenever. So is a head
//!    below the latest head, or one that was already received.
//! 2. An unknown epoch is `Stale` while a later epoch (by `started`) of the same signer and publisher is active,
//!    because it is a replay. A publisher whose clock went back between two epochs looks the same. Its batches are
//!    dropped until its former epoch has been silent for a minute ([`EPOCH_TIMEOUT`]), and are then repaired over
//!    streams.
//! 3. Of two adjacent batches, the later must carry the hash of the earlier. Otherwise the one that arrives second is a
//!    `BadChain`: its signer has made two versions of a batch. A restarted chain (with another `started`, because the
//!    signer evicted the chain or is a new process) is not compared with the old one.
//! 4. A batch is `OverRate` if its publisher exceeds [`POINTS_PER_SECOND`]. Only `New` batches count, so nobody can use
//!    up a publisher's rate by replaying its batches.
//!
//! Memory is bounded. The batches of an evicted chain are `New` again, and the Python side, which tracks sequence
//! numbers, drops the duplicates.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use iroh::PublicKey;

use crate::wire::batch::{HASH_BYTES, Header, Kind, hash};

/// The most chains per swarm. The signer and publisher that have been silent longest are evicted first.
pub const MAX_CHAINS: usize = 1_024;
/// The most epochs per signer and publisher, so that nobody can evict others by starting new epochs.
pub const MAX_EPOCHS: usize = 4;
/// The number of a chain's recent batches with which new ones are compared.
pub const MAX_RECENT_BATCHES: usize = 256;
/// The most ranges of received sequence numbers per chain. The lowest are evicted first.
pub const MAX_RANGES: usize = 256;
/// The number of a chain's heads that are remembered, so that a replayed head with the latest number is detected.
pub const MAX_HEADS: usize = 64;
/// How long the latest epoch must be silent before an older one is accepted. A publisher sends a head every 10 s, and
/// iroh-gossip itself delivers the same message only once in 90 s.
pub const EPOCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The rate limit of one publisher in a swarm. An event costs 1 point, and a batch 8 more for its signature. That
/// allows 44,000 single events or about 300,000 events in batches of 30, several times what one core can verify.
pub const POINTS_PER_SECOND: f64 = 400_000.0;
/// The most points that a publisher can save up.
pub const BURST_POINTS: f64 = 2.0 * POINTS_PER_SECOND;
const BATCH_POINTS: u64 = 8;

/// The decision about a received batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The batch is new and should be delivered.
    New,
    /// The batch holds nothing new, or its epoch is over.
    Stale,
    /// The batch contradicts another one of the same signer.
    BadChain,
    /// The batch's publisher exceeds the rate limit.
    OverRate,
}

/// The receiver's record of all chains in one swarm.
#[derive(Debug, Default)]
pub struct Chains {
    pairs: HashMap<(PublicKey, PublicKey), Pair>,
    buckets: HashMap<PublicKey, Bucket>,
}

impl Chains {
    /// Classifies a verified batch of `count` events whose bytes have this hash, and records it if it is new. `now` may
    /// come from any monotonic clock.
    pub fn check(
        &mut self,
        header: &Header,
        count: u64,
        hash: [u8; HASH_BYTES],
        now: Duration,
    ) -> Verdict {
        let batch = Batch::new(header, count, &hash);
        let key = (header.signer, header.publisher);
        let verdict = match self.pairs.get(&key) {
            Some(pair) => pair.classify(header, &batch, now),
            None => Verdict::New,
        };
        if verdict != Verdict::New {
            return verdict;
        }
        if !self.spend(header.publisher, BATCH_POINTS + count, now) {
            return Verdict::OverRate;
        }
        self.evict_for(&key, header.epoch, now);
        let pair = self.pairs.entry(key).or_default();
        pair.remember(header, batch, now);
        Verdict::New
    }

    fn spend(&mut self, publisher: PublicKey, points: u64, now: Duration) -> bool {
        if self.buckets.len() >= MAX_CHAINS && !self.buckets.contains_key(&publisher) {
            evict_oldest(&mut self.buckets, |bucket| bucket.at);
        }
        let bucket = self.buckets.entry(publisher).or_insert(Bucket {
            points: BURST_POINTS,
            at: now,
        });
        bucket.spend(points, now)
    }

    /// Evicts old chains if the batch starts a new chain and the table is full.
    fn evict_for(&mut self, key: &(PublicKey, PublicKey), epoch: u64, now: Duration) {
        if let Some(pair) = self.pairs.get_mut(key) {
            // Protect this pair from the eviction below.
            pair.last_seen = now;
            if pair.chains.iter().any(|chain| chain.epoch == epoch) {
                return;
            }
        }
        while self.chains() >= MAX_CHAINS {
            evict_oldest(&mut self.pairs, |pair| pair.last_seen);
        }
    }

    /// Returns the number of recorded chains.
    pub fn chains(&self) -> usize {
        self.pairs.values().map(|pair| pair.chains.len()).sum()
    }
}

fn evict_oldest<K: Copy + Eq + std::hash::Hash, V, T: Ord>(
    map: &mut HashMap<K, V>,
    age: impl Fn(&V) -> T,
) {
    let oldest = map
        .iter()
        .min_by_key(|(_, value)| age(value))
        .map(|(key, _)| *key);
    if let Some(key) = oldest {
        map.remove(&key);
    }
}

/// A token bucket that limits one publisher's rate.
#[derive(Debug)]
struct Bucket {
    points: f64,
    at: Duration,
}

impl Bucket {
    fn spend(&mut self, points: u64, now: Duration) -> bool {
        let gained = now.saturating_sub(self.at).as_secs_f64() * POINTS_PER_SECOND;
        self.points = (self.points + gained).min(BURST_POINTS);
        self.at = self.at.max(now);
        // The cast is exact, because a batch has at most 65,535 events.
        let points = points as f64;
        if self.points < points {
            return false;
        }
        self.points -= points;
        true
    }
}

/// The first half of a hash. Finding another batch with the same 16 bytes is infeasible, and 1,024 chains stay below 16
/// MB.
type ShortHash = [u8; 16];

fn short_hash(hash: &[u8; HASH_BYTES]) -> ShortHash {
    std::array::from_fn(|index| hash[index])
}

/// The record of one received batch.
#[derive(Debug)]
struct Batch {
    first: u64,
    last: u64,
    started: u64,
    hash: ShortHash,
    previous: ShortHash,
}

impl Batch {
    fn new(header: &Header, count: u64, hash: &[u8; HASH_BYTES]) -> Self {
        Self {
            first: header.first,
            last: header.first.saturating_add(count.saturating_sub(1)),
            started: header.started,
            hash: short_hash(hash),
            previous: short_hash(&header.previous),
        }
    }

    /// Returns whether this batch directly precedes `next`, so that `next` must carry its hash.
    fn is_before(&self, next: &Self) -> bool {
        self.started == next.started && self.last.checked_add(1) == Some(next.first)
    }
}

/// The chains, one per epoch, of one signer and publisher.
#[derive(Debug, Default)]
struct Pair {
    chains: Vec<Chain>,
    last_seen: Duration,
}

impl Pair {
    fn classify(&self, header: &Header, batch: &Batch, now: Duration) -> Verdict {
        if let Some(chain) = self.chains.iter().find(|chain| chain.epoch == header.epoch) {
            return match header.kind {
                Kind::Events => chain.classify(batch),
                Kind::Head => chain.classify_head(batch),
            };
        }
        let over = |chain: &Chain| {
            chain.started > header.started && now.saturating_sub(chain.last_seen) < EPOCH_TIMEOUT
        };
        match self.chains.iter().any(over) {
            true => Verdict::Stale,
            false => Verdict::New,
        }
    }

    fn remember(&mut self, header: &Header, batch: Batch, now: Duration) {
        self.last_seen = now;
        let chain = self.chain(header.epoch);
        chain.last_seen = now;
        chain.started = chain.started.max(header.started);
        match header.kind {
            Kind::Events => chain.remember(batch),
            Kind::Head => chain.remember_head(batch),
        }
    }

    fn chain(&mut self, epoch: u64) -> &mut Chain {
        let known = self.chains.iter().position(|chain| chain.epoch == epoch);
        let index = known.unwrap_or_else(|| {
            if self.chains.len() >= MAX_EPOCHS {
                self.chains.sort_by_key(|chain| chain.last_seen);
                self.chains.remove(0);
            }
            self.chains.push(Chain::new(epoch));
            self.chains.len() - 1
        });
        &mut self.chains[index]
    }
}

#[derive(Debug)]
struct Chain {
    epoch: u64,
    /// The highest `started` value that was received.
    started: u64,
    last_seen: Duration,
    ranges: Ranges,
    recent: VecDeque<Batch>,
    head: u64,
    heads: VecDeque<ShortHash>,
}

impl Chain {
    fn new(epoch: u64) -> Self {
        Self {
            epoch,
            started: 0,
            last_seen: Duration::ZERO,
            ranges: Ranges::default(),
            recent: VecDeque::new(),
            head: 0,
            heads: VecDeque::new(),
        }
    }

    fn classify(&self, batch: &Batch) -> Verdict {
        if self.ranges.cover(batch.first, batch.last) {
            return Verdict::Stale;
        }
        let contradicts = |known: &Batch| {
            known.is_before(batch) && known.hash != batch.previous
                || batch.is_before(known) && batch.hash != known.previous
        };
        match self.recent.iter().any(contradicts) {
            true => Verdict::BadChain,
            false => Verdict::New,
        }
    }

    fn classify_head(&self, head: &Batch) -> Verdict {
        match head.first < self.head || self.heads.contains(&head.hash) {
            true => Verdict::Stale,
            false => Verdict::New,
        }
    }

    fn remember(&mut self, batch: Batch) {
        self.ranges.insert(batch.first, batch.last);
        push_bounded(&mut self.recent, batch, MAX_RECENT_BATCHES);
    }

    fn remember_head(&mut self, head: Batch) {
        if head.first > self.head {
            self.head = head.first;
        }
        push_bounded(&mut self.heads, head.hash, MAX_HEADS);
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, value: T, bound: usize) {
    if queue.len() >= bound {
        queue.pop_front();
    }
    queue.push_back(value);
}

/// A set of sequence numbers, stored as ascending inclusive ranges that neither overlap nor touch.
#[derive(Debug, Default)]
struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    fn cover(&self, first: u64, last: u64) -> bool {
        let after = self.0.partition_point(|span| span.0 <= first);
        after > 0 && last <= self.0[after - 1].1
    }

    fn insert(&mut self, first: u64, last: u64) {
        let from = self
            .0
            .partition_point(|span| span.1.saturating_add(1) < first);
        let to = self
            .0
            .partition_point(|span| span.0 <= last.saturating_add(1));
        let touched = &self.0[from..to];
        let first = touched.first().map_or(first, |span| span.0.min(first));
        let last = touched.last().map_or(last, |span| span.1.max(last));
        self.0.splice(from..to, [(first, last)]);
        if self.0.len() > MAX_RANGES {
            self.0.remove(0);
        }
    }
}

/// The sender's record of its chains: the hashes that the next batch and the next head must carry.
///
/// Batches of events form one chain, which receivers compare. Heads form another, so that no two heads have the same
/// bytes, since iroh-gossip would drop the second as a duplicate.
#[derive(Debug, Default)]
pub struct OutgoingChains {
    chains: HashMap<(PublicKey, u64), Sent>,
    /// The epoch in which each publisher last sent.
    latest: HashMap<PublicKey, u64>,
    started: u64,
    uses: u64,
}

#[derive(Debug)]
struct Sent {
    started: u64,
    events: [u8; HASH_BYTES],
    heads: [u8; HASH_BYTES],
    used: u64,
}

impl OutgoingChains {
    /// Returns the start time of a chain in milliseconds, starting the chain if it is unknown. A new start time is
    /// later than all previous ones, whatever the clock does, so that a restarted chain can be told from the old one.
    ///
    /// The chain also restarts if another epoch of the same publisher has sent since. Programs that share a key publish
    /// in turn, and a receiver that knows only the other epoch would take an older chain for a replay.
    pub fn started(
        &mut self,
        publisher: &PublicKey,
        epoch: u64,
        clock_ms: impl FnOnce() -> u64,
    ) -> u64 {
        self.uses += 1;
        if self.latest.len() >= MAX_CHAINS && !self.latest.contains_key(publisher) {
            self.latest.clear();
        }
        let continues = self.latest.insert(*publisher, epoch) == Some(epoch);
        let key = (*publisher, epoch);
        if continues && let Some(sent) = self.chains.get_mut(&key) {
            sent.used = self.uses;
            return sent.started;
        }
        if self.chains.len() >= MAX_CHAINS && !self.chains.contains_key(&key) {
            evict_oldest(&mut self.chains, |sent| sent.used);
        }
        self.started = clock_ms().max(self.started.saturating_add(1));
        let sent = Sent {
            started: self.started,
            events: [0; HASH_BYTES],
            heads: [0; HASH_BYTES],
            used: self.uses,
        };
        self.chains.insert(key, sent);
        self.started
    }

    /// Returns the hash that the next batch of events must carry.
    pub fn previous(&self, publisher: &PublicKey, epoch: u64) -> [u8; HASH_BYTES] {
        let sent = self.chains.get(&(*publisher, epoch));
        sent.map_or([0; HASH_BYTES], |sent| sent.events)
    }

    /// Returns the hash that the next head must carry.
    pub fn previous_of_head(&self, publisher: &PublicKey, epoch: u64) -> [u8; HASH_BYTES] {
        let sent = self.chains.get(&(*publisher, epoch));
        sent.map_or([0; HASH_BYTES], |sent| sent.heads)
    }

    /// Records a batch of events that was sent.
    pub fn record_sent(&mut self, publisher: &PublicKey, epoch: u64, batch: &[u8]) {
        if let Some(sent) = self.chains.get_mut(&(*publisher, epoch)) {
            sent.events = hash(batch);
        }
    }

    /// Records a head that was sent.
    pub fn record_head_sent(&mut self, publisher: &PublicKey, epoch: u64, head: &[u8]) {
        if let Some(sent) = self.chains.get_mut(&(*publisher, epoch)) {
            sent.heads = hash(head);
        }
    }
}
