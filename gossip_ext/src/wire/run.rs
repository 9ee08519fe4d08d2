//! Verifies batches that arrived together. Checking a signature costs more than all other work, and one check covers a
//! whole chain, because each signed batch carries the hash of its signer's previous one.

use std::collections::HashSet;
use std::sync::Arc;

use iroh::PublicKey;

use crate::wire::batch::{HASH_BYTES, hash};
use crate::wire::verify::{BatchCache, Fault, Opened, open_vouched};

/// The result of verifying one message, and the message's hash.
#[derive(Debug)]
pub struct Checked {
    /// The decoded batch, or the reason why it is invalid.
    pub opened: Result<Arc<Opened>, Fault>,
    /// The hash of the whole message.
    pub hash: [u8; HASH_BYTES],
}

/// Verifies each message, starting with the last. A valid batch vouches for its signer's previous batch, whose
/// signature then needs no check. It cannot vouch for another signer's batch.
///
/// A batch that arrives for the second time shows that several swarms of this process receive it, so it is cached for
/// the next one.
pub fn open(topic: &str, run: &[Option<&[u8]>], cache: &mut BatchCache) -> Vec<Option<Checked>> {
    let mut vouched = HashSet::new();
    let mut open_one = |data: &[u8]| {
        let hash = hash(data);
        let opened = match cache.get(topic, &hash) {
            Some(opened) => Ok(opened),
            None => open_new(topic, data, hash, cache, &vouched),
        };
        if let Ok(opened) = &opened {
            vouched.insert((opened.header.signer, opened.header.previous));
        }
        Checked { opened, hash }
    };
    let mut checked: Vec<_> = run
        .iter()
        .rev()
        .map(|data| data.map(&mut open_one))
        .collect();
    checked.reverse();
    checked
}

fn open_new(
    topic: &str,
    data: &[u8],
    hash: [u8; HASH_BYTES],
    cache: &mut BatchCache,
    vouched: &HashSet<(PublicKey, [u8; HASH_BYTES])>,
) -> Result<Arc<Opened>, Fault> {
    let known = cache.is_verified(&hash);
    let opened = open_vouched(topic, data, cache, |signer| {
        known || vouched.contains(&(*signer, hash))
    });
    let opened = Arc::new(opened?);
    cache.mark_verified(hash);
    if known {
        cache.insert(topic, hash, opened.clone());
    }
    Ok(opened)
}
