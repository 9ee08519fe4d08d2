//! Python functions for signed batches and swarm ids that need no endpoint, and the conversion of a batch to Python.

use std::io::Write;

use iroh::PublicKey;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};

use crate::net::keys;
use crate::runtime::error::{Error, Result};
use crate::wire::batch::{self, Kind};
use crate::wire::event::{self, Template};
use crate::wire::verify::{self, Item};

const CONTEXT: &[u8] = b"iroh-broker swarm v1\0";

/// Derives the swarm id of a topic: BLAKE3, keyed with the cluster secret, of the context string, the topic, a zero
/// byte and the generation as 8 big-endian bytes.
#[pyfunction]
pub fn topic_id<'py>(
    py: Python<'py>,
    realm_secret: &[u8],
    topic: &str,
    generation: u64,
) -> Result<Bound<'py, PyBytes>> {
    let secret = realm_secret.try_into().map_err(|_| {
        let size = realm_secret.len();
        Error::Value(format!("the cluster secret must be 32 bytes, not {size}"))
    })?;
    let mut hasher = blake3::Hasher::new_keyed(secret);
    for part in [CONTEXT, topic.as_bytes(), &[0], &generation.to_be_bytes()] {
        hasher.update(part);
    }
    Ok(PyBytes::new(py, hasher.finalize().as_bytes()))
}

/// Returns the BLAKE3 hash of an encoded event, as it appears in a batch's reference to that event.
#[pyfunction]
pub fn event_hash<'py>(py: Python<'py>, message: &[u8]) -> Bound<'py, PyBytes> {
    PyBytes::new(py, &batch::hash(message))
}

/// Converts a batch's events to a list: `bytes` for a message, and `(size, hash)` for a reference.
pub fn to_frames<'py>(
    py: Python<'py>,
    template: &Template,
    first: u64,
    items: &[Item],
) -> PyResult<Bound<'py, PyList>> {
    let mut joined = Vec::new();
    let frame = |(seq, item): (u64, &Item)| match item {
        Item::Message(message) => Ok(PyBytes::new(py, message).into_any()),
        Item::Parts { text, tail } => {
            let (detail, tail) = text.split_at(*tail);
            joined.clear();
            template.join(&mut joined, detail, seq, tail);
            Ok(PyBytes::new(py, &joined).into_any())
        }
        Item::Reference { size, hash } => Ok((*size, PyBytes::new(py, hash))
            .into_pyobject(py)?
            .into_any()),
    };
    let frames = (first..).zip(items).map(frame);
    PyList::new(py, frames.collect::<PyResult<Vec<_>>>()?)
}

/// Converts a batch's events to their number and one JSON list. For each event, the list holds the detail and then an
/// object with the extra `meta` members. Returns `None` unless all events are split into parts.
pub fn to_parts<'py>(
    py: Python<'py>,
    items: &[Item],
) -> Option<PyResult<(usize, Bound<'py, PyBytes>)>> {
    let split: Vec<(&[u8], &[u8])> = items
        .iter()
        .map(|item| {
            item.parts()
                .map(|(detail, tail)| (detail, event::extra_members(tail)))
        })
        .collect::<Option<_>>()?;
    let size = 1 + split
        .iter()
        .map(|(detail, added)| detail.len() + added.len() + 4)
        .sum::<usize>();
    let text = PyBytes::new_with(py, size, |mut out| {
        for (at, (detail, added)) in split.iter().enumerate() {
            for part in [
                if at == 0 { b"[" } else { b"," },
                *detail,
                b",{",
                added,
                b"}",
            ] {
                out.write_all(part)?;
            }
        }
        Ok(out.write_all(b"]")?)
    });
    Some(text.map(|text| (items.len(), text)))
}

/// Verifies and decodes a signed batch that did not arrive by gossip.
#[pyfunction]
#[pyo3(signature = (topic, data, hubs=Vec::new()))]
pub fn open_batch<'py>(
    py: Python<'py>,
    topic: &str,
    data: &[u8],
    hubs: Vec<String>,
) -> Result<(String, String, u64, Bound<'py, PyList>)> {
    let hubs: Vec<PublicKey> = hubs
        .iter()
        .map(|hub| keys::public(hub))
        .collect::<Result<_>>()?;
    let opened = verify::open(topic, data).map_err(Error::value)?;
    let header = opened.header;
    if header.kind == Kind::Head {
        return Err(Error::value(
            "malformed: the batch is a head and has no events",
        ));
    }
    if header.signer != header.publisher && !hubs.contains(&header.signer) {
        return Err(Error::value(
            "not_allowed: the batch's signer is neither its publisher nor a hub",
        ));
    }
    let template = verify::template(topic, &header);
    let frames = to_frames(py, &template, header.first, &opened.items).map_err(Error::value)?;
    let epoch = batch::format_epoch(header.epoch);
    Ok((header.publisher.to_string(), epoch, header.first, frames))
}

/// Above this frame size in bytes, decoding a frame on its own in Python costs no more than splitting it here.
const MAX_SPLIT_FRAME_BYTES: usize = 16_384;

/// Does for frames that arrived by stream what [`to_parts`] does for a batch. It converts the longest prefix of
/// `frames[start:stop]` that holds consecutive events of `sequence`, numbered from `first`.
#[pyfunction]
pub fn run_parts<'py>(
    frames: &Bound<'py, PyList>,
    start: usize,
    stop: usize,
    sequence: (String, String, String),
    first: u64,
) -> PyResult<(usize, Bound<'py, PyBytes>)> {
    let (topic, publisher, epoch) = sequence;
    let template = Template::new(&topic, publisher, epoch);
    let (mut count, mut text) = (0, vec![b'[']);
    for (at, seq) in (start..stop.min(frames.len())).zip(first..u64::MAX) {
        let item = frames.get_item(at)?;
        let frame: &[u8] = item.extract()?;
        if frame.len() > MAX_SPLIT_FRAME_BYTES {
            break;
        }
        let Some((detail, tail)) = template.split(frame, seq) else {
            break;
        };
        let (detail, tail) = (&frame[detail], &frame[tail]);
        if !event::are_safe_parts(detail, tail) {
            break;
        }
        if count > 0 {
            text.push(b',');
        }
        for part in [detail, b",{", event::extra_members(tail), b"}"] {
            text.extend_from_slice(part);
        }
        count += 1;
    }
    text.push(b']');
    Ok((count, PyBytes::new(frames.py(), &text)))
}
