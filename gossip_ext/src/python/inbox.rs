//! Converts inbox items to the tuples that `Endpoint.drain` returns.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};

use crate::python::batch;
use crate::runtime::inbox::{FRAME_COST, Inbox, Item, SwarmInbox, Telling, Told};
use crate::wire::batch::epoch_text;
use crate::wire::event::Template;
use crate::wire::verify;

/// Item kinds, the first member of each tuple.
pub const OPENED: u8 = 0;
/// Payloads of one connection.
pub const FRAMES: u8 = 1;
/// A connection's last item.
pub const CLOSED: u8 = 2;
/// A lane that refused has room.
pub const DRAINED: u8 = 3;
/// A dial that came to nothing.
pub const DIAL_FAILED: u8 = 4;
/// One datagram.
pub const DATAGRAM: u8 = 5;
/// A swarm's neighbour came or went.
pub const NEIGHBOUR: u8 = 6;
/// Events of one author, by gossip.
pub const BATCH: u8 = 7;
/// An author's newest number, by gossip.
pub const HEAD: u8 = 8;
/// Gossip overran the program.
pub const LAGGED: u8 = 9;
/// A swarm that refused has room.
pub const SWARM_DRAINED: u8 = 10;

/// Everything that has arrived, as Python objects.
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
        Item::Drained { conn } => (DRAINED, conn).into_pyobject(py),
        Item::DialFailed {
            token,
            kind,
            code,
            message,
        } => (DIAL_FAILED, token, kind, code, message).into_pyobject(py),
        Item::Datagram {
            conn,
            share,
            payload,
        } => {
            share.release(payload.len() + FRAME_COST);
            (DATAGRAM, conn, PyBytes::new(py, &payload)).into_pyobject(py)
        }
        Item::Swarm { swarm, told, cost } => {
            let tuple = convert_told(py, &swarm, told);
            swarm.share.release(cost);
            tuple
        }
    }
}

fn convert_told<'py>(
    py: Python<'py>,
    swarm: &SwarmInbox,
    told: Told,
) -> PyResult<Bound<'py, PyTuple>> {
    let id = swarm.id;
    match told {
        Told::Neighbour { peer, up } => (NEIGHBOUR, id, peer.to_string(), up).into_pyobject(py),
        Told::Batch(opened) => {
            let verify::Opened { header, items } = &*opened;
            let (author, epoch) = (header.author.to_string(), epoch_text(header.epoch));
            let first = header.first;
            match swarm.events {
                Telling::Parts => {
                    if let Some(parts) = batch::parts(py, items) {
                        return (BATCH, id, author, epoch, first, parts?).into_pyobject(py);
                    }
                }
                Telling::Count if items.iter().all(verify::Item::is_here) => {
                    return (BATCH, id, author, epoch, first, items.len()).into_pyobject(py);
                }
                Telling::Count | Telling::Frames => {}
            }
            let template = Template::new(&swarm.topic, author.clone(), epoch.clone());
            let frames = batch::frames(py, &template, first, items)?;
            (BATCH, id, author, epoch, first, frames).into_pyobject(py)
        }
        Told::Head { author, epoch, seq } => {
            (HEAD, id, author.to_string(), epoch_text(epoch), seq).into_pyobject(py)
        }
        Told::Lagged => {
            swarm.lag_pending.store(false, Ordering::Release);
            (LAGGED, id).into_pyobject(py)
        }
        Told::Drained => (SWARM_DRAINED, id).into_pyobject(py),
    }
}
