//! Converts inbox items to the tuples that `Endpoint.drain` returns.

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};

use crate::python::batch;
use crate::runtime::inbox::{EventFormat, FRAME_COST, Inbox, Item, SwarmInbox, SwarmItem};
use crate::wire::batch::format_epoch;
use crate::wire::event::Template;
use crate::wire::verify;

/// Item kind: a connection has opened. The kind is the first member of each tuple.
pub const OPENED: u8 = 0;
/// Item kind: payloads that arrived on one connection.
pub const FRAMES: u8 = 1;
/// Item kind: a connection has ended. This is its last item.
pub const CLOSED: u8 = 2;
/// Item kind: a lane that refused a send has capacity again.
pub const DRAINED: u8 = 3;
/// Item kind: a dial has failed.
pub const DIAL_FAILED: u8 = 4;
/// Item kind: one datagram.
pub const DATAGRAM: u8 = 5;
/// Item kind: a swarm has gained or lost a neighbour.
pub const NEIGHBOUR: u8 = 6;
/// Item kind: one publisher's events, signed by itself and received by gossip.
pub const BATCH: u8 = 7;
/// Item kind: a publisher's latest sequence number, received by gossip.
pub const HEAD: u8 = 8;
/// Item kind: like `BATCH`, but signed by a hub on the publisher's behalf.
pub const HUB_BATCH: u8 = 9;
/// Item kind: a swarm that refused a publish has capacity again.
pub const SWARM_DRAINED: u8 = 10;
/// Item kind: the endpoint has failed, and must be closed.
pub const FAILED: u8 = 11;
/// Item kind: something has happened on a hub link that was resting.
pub const ACTIVE: u8 = 12;

/// Removes items from the inbox and returns them as a list of tuples.
pub fn drain<'py>(inbox: &Inbox, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
    let out = PyList::empty(py);
    for item in inbox.take() {
        out.append(convert(py, item)?)?;
    }
    Ok(out)
}

fn convert(py: Python<'_>, item: Item) -> PyResult<Bound<'_, PyTuple>> {
    match item {
        Item::Frames {
            conn,
            share,
            frames,
            cost,
        } => {
            let list = PyList::new(py, frames.iter().map(|frame| PyBytes::new(py, frame)))?;
            drop(frames);
            share.release(cost);
            (FRAMES, conn, list).into_pyobject(py)
        }
        Item::Opened {
            conn,
            peer,
            incoming,
            token,
        } => (OPENED, conn, peer.to_string(), incoming, token).into_pyobject(py),
        Item::Closed { conn, ended } => {
            (CLOSED, conn, ended.code, ended.reason, ended.remote).into_pyobject(py)
        }
        Item::Failed(reason) => (FAILED, reason).into_pyobject(py),
        Item::Drained { conn } => (DRAINED, conn).into_pyobject(py),
        Item::Active {
            conn,
            packets,
            acks,
        } => (ACTIVE, conn, packets, acks).into_pyobject(py),
        Item::DialFailed {
            token,
            kind,
            code,
            findings,
        } => (DIAL_FAILED, token, kind, code, findings).into_pyobject(py),
        Item::Datagram {
            conn,
            share,
            payload,
        } => {
            share.release(payload.len() + FRAME_COST);
            (DATAGRAM, conn, PyBytes::new(py, &payload)).into_pyobject(py)
        }
        Item::Swarm { swarm, item, cost } => {
            let tuple = convert_swarm_item(py, &swarm, item);
            swarm.share.release(cost);
            tuple
        }
    }
}

fn convert_swarm_item<'py>(
    py: Python<'py>,
    swarm: &SwarmInbox,
    item: SwarmItem,
) -> PyResult<Bound<'py, PyTuple>> {
    let id = swarm.id;
    match item {
        SwarmItem::Neighbour { peer, up } => {
            (NEIGHBOUR, id, peer.to_string(), up).into_pyobject(py)
        }
        SwarmItem::Batch(opened) => {
            let verify::Opened { header, items } = &*opened;
            let (publisher, epoch) = (header.publisher.to_string(), format_epoch(header.epoch));
            let first = header.first;
            let kind = match header.signer == header.publisher {
                true => BATCH,
                false => HUB_BATCH,
            };
            match swarm.events {
                EventFormat::Parts => {
                    if let Some(parts) = batch::to_parts(py, items) {
                        return (kind, id, publisher, epoch, first, parts?).into_pyobject(py);
                    }
                }
                EventFormat::Count if items.iter().all(verify::Item::is_inline) => {
                    return (kind, id, publisher, epoch, first, items.len()).into_pyobject(py);
                }
                EventFormat::Count | EventFormat::Frames => {}
            }
            let template = Template::new(&swarm.topic, publisher.clone(), epoch.clone());
            let frames = batch::to_frames(py, &template, first, items)?;
            (kind, id, publisher, epoch, first, frames).into_pyobject(py)
        }
        SwarmItem::Head {
            publisher,
            epoch,
            seq,
        } => (HEAD, id, publisher.to_string(), format_epoch(epoch), seq).into_pyobject(py),
        SwarmItem::Drained => (SWARM_DRAINED, id).into_pyobject(py),
    }
}
