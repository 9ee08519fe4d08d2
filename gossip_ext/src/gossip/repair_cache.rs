//! The repair cache: the newest signed batches of one swarm, up to a size limit, for peers that request a range.

use std::collections::VecDeque;

use bytes::Bytes;
use iroh::PublicKey;

/// Memory charged for a cached batch in addition to its bytes. Without it, tiny batches would use several times the
/// limit.
const BATCH_COST: usize = 128;

#[derive(Debug)]
struct Batch {
    publisher: PublicKey,
    epoch: u64,
    first: u64,
    last: u64,
    bytes: Bytes,
}

/// A first-in, first-out cache of signed batches.
#[derive(Debug)]
pub struct RepairCache {
    batches: VecDeque<Batch>,
    bytes: usize,
    limit: usize,
}

impl RepairCache {
    /// Creates a cache that holds at most `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self {
            batches: VecDeque::new(),
            bytes: 0,
            limit,
        }
    }

    /// Returns the bytes of the cached batches, without overhead.
    pub fn bytes(&self) -> usize {
        self.bytes - self.batches.len() * BATCH_COST
    }

    /// Adds the batch that holds the events `first..=last`, and evicts the oldest batches if necessary.
    pub fn push(&mut self, publisher: PublicKey, epoch: u64, first: u64, last: u64, bytes: Bytes) {
        self.bytes += bytes.len() + BATCH_COST;
        self.batches.push_back(Batch {
            publisher,
            epoch,
            first,
            last,
            bytes,
        });
        while self.bytes > self.limit
            && let Some(oldest) = self.batches.pop_front()
        {
            self.bytes -= oldest.bytes.len() + BATCH_COST;
        }
    }

    /// Returns, in order, the batches that hold any of the events `first..=last`: at most `max_bytes`, but at least one
    /// batch. Batches that add nothing are skipped, since an event may be both in its publisher's batch and in a hub's.
    pub fn range(
        &self,
        publisher: &PublicKey,
        epoch: u64,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> Vec<Bytes> {
        let wanted = |batch: &&Batch| {
            batch.publisher == *publisher
                && batch.epoch == epoch
                && batch.first <= last
                && batch.last >= first
        };
        let mut found: Vec<&Batch> = self.batches.iter().filter(wanted).collect();
        found.sort_by_key(|batch| (batch.first, std::cmp::Reverse(batch.last)));
        let (mut out, mut bytes, mut next) = (Vec::new(), 0, first);
        for batch in found {
            if batch.last < next {
                continue;
            }
            if !out.is_empty() && bytes + batch.bytes.len() > max_bytes {
                break;
            }
            bytes += batch.bytes.len();
            next = batch.last + 1;
            out.push(batch.bytes.clone());
        }
        out
    }
}
