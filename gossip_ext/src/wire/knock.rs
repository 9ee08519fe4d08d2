//! A *knock*: the smallest packet that a QUIC endpoint answers.
//!
//! QUIC answers a packet of an unknown version with a Version Negotiation packet, which repeats the packet's connection
//! ids (RFC 8999). That needs no handshake, no state and no code of ours in the endpoint, and yet it passes through the
//! same queues as a peer's packets. noq answers a packet of any size, so a knock has 15 bytes. The answer does not
//! prove which node has sent it.

/// The knock's source connection id, by which an answer is matched to it.
pub type Nonce = [u8; NONCE_BYTES as usize];

const NONCE_BYTES: u8 = 8;

/// A long header with a version that is reserved for provoking negotiation, and an empty destination connection id.
const KNOCK_HEAD: [u8; 7] = [0xC0, 0x1A, 0x1A, 0x1A, 0x1A, 0, NONCE_BYTES];

/// After its first byte, the answer has version 0 and the ids in reverse order.
const ANSWER_HEAD: [u8; 5] = [0, 0, 0, 0, NONCE_BYTES];

/// Returns the packet of a knock.
pub fn encode(nonce: Nonce) -> Vec<u8> {
    [&KNOCK_HEAD[..], &nonce].concat()
}

/// Returns the nonce of the knock that a packet answers, if it answers one.
pub fn answered_by(packet: &[u8]) -> Option<Nonce> {
    let ids = packet.get(1..)?.strip_prefix(&ANSWER_HEAD)?;
    ids.first_chunk().copied()
}
