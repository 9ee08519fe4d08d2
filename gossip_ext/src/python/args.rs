//! Validates and converts arguments that several Python classes take.

use std::collections::HashSet;
use std::str::FromStr;
use std::time::Duration;

use iroh::PublicKey;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::net::core::Options;
use crate::net::keys;
use crate::relay::credentials::Grounds;
use crate::runtime::error::{Error, Result};
use crate::wire::token::decode_hex;

/// Converts a positive number of seconds to a duration. `name` identifies the argument in the error.
pub fn seconds(name: &str, value: f64) -> Result<Duration> {
    Duration::try_from_secs_f64(value)
        .ok()
        .filter(|duration| !duration.is_zero())
        .ok_or_else(|| {
            Error::Value(format!(
                "{name} must be a positive number of seconds, not {value}"
            ))
        })
}

/// Parses each string. `what` describes the expected format in the error.
pub fn parse_all<T: FromStr<Err: std::fmt::Display>>(
    what: &str,
    texts: &[String],
) -> Result<Vec<T>> {
    let parse = |text: &String| {
        text.parse()
            .map_err(|error| Error::Value(format!("not {what}: {text:?} ({error})")))
    };
    texts.iter().map(parse).collect()
}

/// Parses NodeIds into a set of public keys.
pub fn public_set(ids: &[String]) -> Result<HashSet<PublicKey>> {
    ids.iter().map(|id| keys::public(id)).collect()
}

/// Checks that a payload is neither empty nor larger than `max_frame_bytes`.
pub fn check_payload(payload: &[u8], options: &Options) -> Result<()> {
    match payload.len() {
        0 => Err(Error::value("an empty payload cannot be sent")),
        size if size > options.max_frame_bytes => Err(Error::Value(format!(
            "a payload of {size} bytes is above max_frame_bytes ({})",
            options.max_frame_bytes
        ))),
        _ => Ok(()),
    }
}

/// Validates one payload, or an iterable of payloads, and returns them as a list.
pub fn payloads<'py>(
    frames: &Bound<'py, PyAny>,
    options: &Options,
) -> PyResult<Vec<Bound<'py, PyBytes>>> {
    let payloads = match frames.cast::<PyBytes>() {
        Ok(single) => vec![single.clone()],
        Err(_) => frames
            .try_iter()?
            .map(|payload| Ok(payload?.cast_into::<PyBytes>()?))
            .collect::<PyResult<Vec<_>>>()?,
    };
    for payload in &payloads {
        check_payload(payload.as_bytes(), options)?;
    }
    Ok(payloads)
}

/// The NodeIds of a ticket's hubs, the hash of its invite, and the secrets of relay tickets.
pub type GroundsArgument = (Vec<String>, Option<String>, Vec<PyBackedBytes>);

/// Parses the `relay_grounds` argument. A NodeId that is not a key is left out, because dialling it reports that.
pub fn parse_grounds(argument: Option<GroundsArgument>) -> Result<Grounds> {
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
