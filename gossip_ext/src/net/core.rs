//! What one endpoint's tasks share, and the two ways in which connections come to be: accepted and dialled.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::PublicKey;

use crate::net::admission::Admission;
use crate::net::connection::{Bounds, Link};
use crate::net::sockets::Sockets;
use crate::net::stats::{Quic, Reading};
use crate::runtime::counters::Counters;
use crate::runtime::inbox::Inbox;
use crate::runtime::process::Home;

/// What an endpoint was bound with.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Largest payload to send.
    pub max_frame_bytes: usize,
    /// Of each connection.
    pub bounds: Bounds,
    /// For the stream and the first frame's header.
    pub open_timeout: Duration,
    /// For a frame once begun.
    pub frame_timeout: Duration,
    /// Whether the endpoint uses relays.
    pub has_relays: bool,
}

/// The shared part of an endpoint.
#[derive(Debug)]
pub struct Core {
    /// This endpoint's identity.
    pub id: PublicKey,
    /// QUIC, until close.
    pub sockets: Arc<Sockets>,
    /// For Python.
    pub inbox: Inbox,
    /// Totals.
    pub counters: Arc<Counters>,
    /// Who may connect.
    pub admission: Arc<Admission>,
    /// As bound.
    pub options: Options,
    /// Whose it is.
    pub home: Home,
    /// Close was called.
    pub closed: AtomicBool,
    links: Mutex<HashMap<u64, Arc<Link>>>,
    /// What QUIC counted of connections that are no more in `links`. Under its lock.
    ended: Mutex<Quic>,
    /// The totals that were last shown, by protocol.
    pub shown: Mutex<[Quic; 2]>,
    next_id: AtomicU64,
    /// The number of accepted connections that have not sent a frame header yet.
    pub silent: AtomicUsize,
}

impl Core {
    /// With no connections.
    pub fn new(
        id: PublicKey,
        options: Options,
        sockets: Arc<Sockets>,
        inbox: Inbox,
        counters: Arc<Counters>,
        admission: Arc<Admission>,
    ) -> Self {
        Self {
            id,
            options,
            sockets,
            inbox,
            counters,
            admission,
            home: Home::here(),
            closed: AtomicBool::new(false),
            links: Mutex::default(),
            ended: Mutex::default(),
            shown: Mutex::default(),
            next_id: AtomicU64::new(1),
            silent: AtomicUsize::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Arc<Link>>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The iroh endpoint that has the relays, and dials; `None` after close.
    pub fn endpoint(&self) -> Option<iroh::Endpoint> {
        Some(self.sockets.current()?.iroh)
    }

    /// An id for a connection or a swarm.
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// A live connection.
    pub fn link(&self, id: u64) -> Option<Arc<Link>> {
        self.lock().get(&id).cloned()
    }

    /// Every live connection.
    pub fn links(&self) -> Vec<Arc<Link>> {
        self.lock().values().cloned().collect()
    }

    /// Every live connection, and what QUIC counted of the others.
    pub fn links_and_ended(&self) -> (Vec<Arc<Link>>, Quic) {
        let links = self.lock();
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        (links.values().cloned().collect(), *ended)
    }

    /// Adds a connection to the table. Returns false if the endpoint has closed.
    pub fn register(&self, link: &Arc<Link>) -> bool {
        // Under the lock: close() sets the flag first and then takes what is in the map.
        let mut links = self.lock();
        if self.closed.load(Ordering::Acquire) {
            return false;
        }
        links.insert(link.id, link.clone());
        true
    }

    /// It has ended.
    pub fn forget(&self, link: &Link) {
        let last = Reading::of(&link.quic, &link.congestion).quic;
        let mut links = self.lock();
        if links.remove(&link.id).is_some() {
            let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
            ended.add(&last);
        }
    }
}
