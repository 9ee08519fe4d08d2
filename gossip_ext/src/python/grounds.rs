//! Converts an endpoint's grounds for being admitted at relays.

use pyo3::pybacked::PyBackedBytes;

use crate::net::keys;
use crate::relay::credentials::Grounds;
use crate::runtime::error::{Error, Result};
use crate::wire::token::decode_hex;

/// The NodeIds of a ticket's hubs, the hash of its invite, and the secrets of relay tickets.
pub type GroundsArgument = (Vec<String>, Option<String>, Vec<PyBackedBytes>);

/// Parses the `relay_grounds` argument. A NodeId that is not a key is left out, because dialling it reports that.
pub fn parse(argument: Option<GroundsArgument>) -> Result<Grounds> {
    let (hubs, invite, secrets) = argument.unwrap_or_default();
    let secrets = secrets.iter().map(|secret| keys::secret(secret));
    Ok(Grounds {
        hubs: hubs
            .iter()
            .filter_map(|hub| keys::public(hub).ok())
            .collect(),
        invite: invite.as_deref().map(bytes_32).transpose()?,
        relay_secrets: secrets.collect::<Result<_>>()?,
    })
}

/// Parses a NodeId or a hash, without checking that it is a key.
pub fn bytes_32(hex: &str) -> Result<[u8; 32]> {
    let bytes = decode_hex(hex).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| Error::Value(format!("not 64 hex digits: {hex:?}")))
}
