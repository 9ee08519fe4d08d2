//! Verifies batches that arrived together. Checking a signature costs more than all other work, and one check covers a
//! whole chain, because each signed batch carries the hash of its signer's previous one.

use std::collections::HashSet;
use std::sync::Arc;

use iroh::PublicKey;

use crate::wire::batch::{HASH, hash};
use crate::wire::verify::{Fault, Memory, Opened, open_vouched};

/// The result of verifying one message, and the message's hash.
#[derive(Debug)]
pub struct Checked {
    /// The decoded batch, or the reason why it is invalid.
    pub opened: Result<Arc<Opened>, Fault>,
    /// The hash of the whole message.
    pub hash: [u8; HASH],
}

/// Verifies each message, starting with the last. A valid batch vouches for its signer's previous batch, whose
/// signature then needs no check. It cannot vouch for another signer's batch.
///
/// A batch that arrives for the second time shows that several swarms of this process receive it, so it is cached for
/// the next one.
pub fn open(topic: &str, run: &[Option<&[u8]>], memory: &mut Memory) -> Vec<Option<Checked>> {
    let mut vouched = HashSet::new();
    let mut open_one = |data: &[u8]| {
        let hash = hash(data);
        let opened = match memory.opened(topic, &hash) {
            Some(opened) => Ok(opened),
            None => open_new(topic, data, hash, memory, &vouched),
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
    hash: [u8; HASH],
    memory: &mut Memory,
    vouched: &HashSet<(PublicKey, [u8; HASH])>,
) -> Result<Arc<Opened>, Fault> {
    let known = memory.holds(&hash);
    let opened = open_vouched(topic, data, memory, |signer| {
        known || vouched.contains(&(*signer, hash))
    });
    let opened = Arc::new(opened?);
    memory.held(hash);
    if known {
        memory.keep(topic, hash, opened.clone());
    }
    Ok(opened)
}
