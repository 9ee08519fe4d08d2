//! Relay tokens, with which a NodeId on a relay's allow list (the sponsor) gets another one (the guest) admitted.

use std::str::FromStr;

use iroh::{PublicKey, SecretKey, Signature};

/// Domain separation strings for deriving the keys of a prober, a knocker and a voucher, and for signing a token.
const VOUCHER_CONTEXT: &str = "iroh-broker 2026 relay voucher";
const PROBER_CONTEXT: &str = "iroh-broker 2026 relay prober";
const KNOCKER_CONTEXT: &str = "iroh-broker 2027 relay knocker";
const VOUCH_CONTEXT: &[u8] = b"iroh-broker relay vouch 1\0";

/// The prefix of a token, which gives the version of its format.
const PREFIX: &str = "vouch1.";

/// What stands between a guest's token and its sponsor's claim.
const SEPARATOR: char = '~';

/// Derives the key of an endpoint's prober. The same owner always gets the same key.
pub fn prober(owner: &SecretKey) -> SecretKey {
    SecretKey::from_bytes(&blake3::derive_key(PROBER_CONTEXT, &owner.to_bytes()))
}

/// Derives the key with which an endpoint knocks at its peers through a relay.
pub fn knocker(owner: &SecretKey) -> SecretKey {
    SecretKey::from_bytes(&blake3::derive_key(KNOCKER_CONTEXT, &owner.to_bytes()))
}

/// Derives the key with which a hub connects to a relay to vouch for its members.
pub fn voucher(owner: &SecretKey) -> SecretKey {
    SecretKey::from_bytes(&blake3::derive_key(VOUCHER_CONTEXT, &owner.to_bytes()))
}

fn message(guest: &PublicKey) -> Vec<u8> {
    [VOUCH_CONTEXT, guest.as_bytes()].concat()
}

/// Creates the token with which `sponsor` vouches for `guest`. It is useless to anyone else, because a relay accepts it
/// only from the authenticated guest.
pub fn vouch(sponsor: &SecretKey, guest: &PublicKey) -> String {
    let hex = encode_hex(&sponsor.sign(&message(guest)).to_bytes());
    format!("{PREFIX}{}.{hex}", sponsor.public())
}

/// Verifies a token for `guest` and returns its sponsor, or `None` if the token is invalid.
pub fn sponsor(token: &str, guest: &PublicKey) -> Option<PublicKey> {
    let (sponsor, hex) = token.strip_prefix(PREFIX)?.split_once('.')?;
    let sponsor = PublicKey::from_str(sponsor).ok()?;
    let signature = Signature::try_from(decode_hex(hex)?.as_slice()).ok()?;
    sponsor.verify(&message(guest), &signature).ok()?;
    Some(sponsor)
}

/// Joins a guest's token and its sponsor's claim into one bearer token.
pub fn join(token: &str, claim: &str) -> String {
    format!("{token}{SEPARATOR}{claim}")
}

/// Splits a bearer token into its first part and the claim that follows it, if any.
pub fn split(bearer: &str) -> (&str, Option<&str>) {
    match bearer.split_once(SEPARATOR) {
        Some((token, claim)) => (token, Some(claim)),
        None => (bearer, None),
    }
}

/// Decodes hex digits. Returns `None` if the text is not an even number of them.
pub fn decode_hex(hex: &str) -> Option<Vec<u8>> {
    if !hex.len().is_multiple_of(2) || !hex.is_ascii() {
        return None;
    }
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).ok())
        .collect()
}

/// Encodes bytes as lower-case hex digits.
pub fn encode_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
