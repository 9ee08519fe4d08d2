//! Parsing of secret keys and NodeIds.

use iroh::{PublicKey, SecretKey};

use crate::runtime::error::{Error, Result};

/// The number of hex digits in a NodeId.
const NODE_ID_DIGITS: usize = 64;

/// Parses a secret key from its 32 bytes.
pub fn secret(bytes: &[u8]) -> Result<SecretKey> {
    bytes
        .try_into()
        .map(|array: [u8; 32]| SecretKey::from_bytes(&array))
        .map_err(|_| {
            Error::Value(format!(
                "a secret key must be 32 bytes, not {}",
                bytes.len()
            ))
        })
}

/// Parses a NodeId from hex digits. iroh's own parser also accepts base32, which would give one peer two ids.
pub fn public(node_id: &str) -> Result<PublicKey> {
    let malformed = || {
        Error::Value(format!(
            "not a NodeId (64 hex digits of a key): {node_id:?}"
        ))
    };
    if node_id.len() != NODE_ID_DIGITS {
        return Err(malformed());
    }
    node_id.parse().map_err(|_| malformed())
}
