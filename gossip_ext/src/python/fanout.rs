//! Fan-out: encodes frames once and sends the same buffer to many connections.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::net::connection::{DatagramOutcome, Link, SendOutcome};
use crate::net::core::Core;
use crate::python::args::payloads;
use crate::runtime::lock;
use crate::wire::outbox::{SharedFrames, TOPICS};

/// From this many members on, the GIL is released during fan-out. With fewer, reacquiring it costs more than the loop.
const MIN_MEMBERS_TO_RELEASE_GIL: usize = 64;

/// Payloads that have been framed once. All connections to which they are sent share the buffer.
#[pyclass(frozen, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct Frames(pub SharedFrames);

/// The connections of a fan-out set by id. The references are weak because a connection keeps its endpoint's port open,
/// and Python objects may outlive both.
type Members = HashMap<u64, Weak<Link>>;

/// Returns whether a member's connection has not ended.
fn is_live(link: &Weak<Link>) -> bool {
    link.upgrade().is_some_and(|link| !link.is_gone())
}

/// A fan-out set: connections that all receive the same frames.
#[pyclass(frozen, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct Group {
    core: Arc<Core>,
    members: Mutex<Members>,
}

impl Group {
    /// Creates an empty fan-out set for this endpoint's connections.
    pub fn new(core: Arc<Core>) -> Self {
        Self {
            core,
            members: Mutex::default(),
        }
    }

    /// Locks the members, after removing the connections that have ended. That visits every member.
    fn live_members(&self) -> MutexGuard<'_, Members> {
        let mut members = lock(&self.members);
        members.retain(|_, link| is_live(link));
        members
    }

    /// Returns the number of members, including ended connections that have not been removed yet.
    fn count(&self) -> usize {
        lock(&self.members).len()
    }

    /// Sends a datagram to every member. Returns how many QUIC accepted and how many it did not. No member is removed.
    fn send_datagram_to_all(&self, payload: &Bytes) -> (usize, usize) {
        let (mut accepted, mut skipped) = (0, 0);
        for link in self.live_members().values().filter_map(Weak::upgrade) {
            match link.send_datagram(&self.core.counters, payload.clone()) {
                DatagramOutcome::Accepted => accepted += 1,
                DatagramOutcome::Gone => {}
                DatagramOutcome::Full
                | DatagramOutcome::TooLarge
                | DatagramOutcome::Unsupported => skipped += 1,
            }
        }
        (accepted, skipped)
    }

    /// Queues frames for every member. Removes and returns the members whose lane was full.
    fn send_to_all(&self, shared: &SharedFrames) -> Vec<u64> {
        let mut full = Vec::new();
        let mut members = lock(&self.members);
        members.retain(|&id, link| {
            let sent = link
                .upgrade()
                .map(|link| link.send_shared(&self.core.counters, TOPICS, shared));
            if sent == Some(SendOutcome::Full) {
                full.push(id);
            }
            sent == Some(SendOutcome::Queued)
        });
        drop(members);
        self.core.counters.lane_full.add(full.len() as u64);
        full
    }
}

#[pymethods]
impl Group {
    fn add(&self, conn: u64) -> bool {
        match self.core.link(conn) {
            Some(link) if !link.is_gone() => {
                let mut members = lock(&self.members);
                // Ended connections go before the table grows. With room for as many again, that is rare.
                if members.len() == members.capacity() {
                    members.retain(|_, link| is_live(link));
                    let live = members.len();
                    members.reserve(live);
                }
                members.insert(conn, Arc::downgrade(&link));
                true
            }
            _ => false,
        }
    }

    fn remove(&self, conn: u64) -> bool {
        lock(&self.members)
            .remove(&conn)
            .as_ref()
            .is_some_and(is_live)
    }

    fn members(&self) -> Vec<u64> {
        self.live_members().keys().copied().collect()
    }

    fn __len__(&self) -> usize {
        self.live_members().len()
    }

    fn __contains__(&self, conn: u64) -> bool {
        lock(&self.members).get(&conn).is_some_and(is_live)
    }

    fn datagram(&self, py: Python<'_>, payload: &[u8]) -> (usize, usize) {
        let payload = Bytes::copy_from_slice(payload);
        if self.count() < MIN_MEMBERS_TO_RELEASE_GIL {
            self.send_datagram_to_all(&payload)
        } else {
            py.detach(|| self.send_datagram_to_all(&payload))
        }
    }

    fn send(&self, py: Python<'_>, frames: &Bound<'_, PyAny>) -> PyResult<Vec<u64>> {
        self.core.process.check()?;
        let frames: Vec<Bound<'_, PyBytes>> = payloads(frames, &self.core.options)?;
        if frames.is_empty() {
            return Ok(Vec::new());
        }
        let shared = SharedFrames::encode(frames.iter().map(|frame| frame.as_bytes()));
        Ok(if self.count() < MIN_MEMBERS_TO_RELEASE_GIL {
            self.send_to_all(&shared)
        } else {
            py.detach(|| self.send_to_all(&shared))
        })
    }
}
