//! The state that all network tasks of one endpoint share, including its table of framed connections.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use iroh::PublicKey;

use crate::net::admission::Admission;
use crate::net::congestion::SharedMeter;
use crate::net::connection::{BufferLimits, Link};
use crate::net::quic::Timeouts;
use crate::net::sockets::Sockets;
use crate::net::stats::{ConnectionSnapshot, QuicTotals};
use crate::runtime::counters::Counters;
use crate::runtime::inbox::{Inbox, Item};
use crate::runtime::lock;
use crate::runtime::process::OwningProcess;

/// The limits and timeouts of an endpoint's framed connections.
#[derive(Debug, Clone)]
pub struct Options {
    /// The largest payload that may be sent.
    pub max_frame_bytes: usize,
    /// The size limits of each connection.
    pub bounds: BufferLimits,
    /// The time within which an accepted connection must open its stream and send the first frame header.
    pub open_timeout: Duration,
    /// How long a partly received frame may stall.
    pub frame_timeout: Duration,
    /// The timeouts of QUIC connections.
    pub timeouts: Timeouts,
    /// Whether a hub link that this endpoint dials keeps its relay path once it has a direct one.
    pub keeps_spare_path: bool,
    /// The estimate of the endpoint's uplink, which its connections feed.
    pub meter: SharedMeter,
}

/// The connection layer of one endpoint.
#[derive(Debug)]
pub struct Core {
    /// This endpoint's NodeId.
    pub id: PublicKey,
    /// The iroh sockets; empty after close.
    pub sockets: Arc<Sockets>,
    /// The items that wait for Python.
    pub inbox: Inbox,
    /// The endpoint's counters.
    pub counters: Arc<Counters>,
    /// Decides which peers may connect.
    pub admission: Arc<Admission>,
    /// The limits and timeouts of connections.
    pub options: Options,
    /// The process that bound the endpoint.
    pub process: OwningProcess,
    /// Whether closing has begun.
    pub closed: AtomicBool,
    failure: OnceLock<String>,
    links: Mutex<HashMap<u64, Arc<Link>>>,
    /// The QUIC totals of connections that have left `links`. Only updated while `links` is locked.
    ended: Mutex<QuicTotals>,
    /// The totals that were last reported, for framed and for gossip connections.
    pub reported: Mutex<[QuicTotals; 2]>,
    next_id: AtomicU64,
    /// The number of accepted connections that have not sent a frame header yet.
    pub pending_connections: AtomicUsize,
    /// The hub links that were silent at the last check.
    pub silent: Mutex<Vec<u64>>,
    /// The hub links on whose peers something depends, so that a silence must be noticed early.
    pub awaited: Mutex<HashSet<u64>>,
}

impl Core {
    /// Creates the state with no connections.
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
            process: OwningProcess::current(),
            closed: AtomicBool::new(false),
            failure: OnceLock::new(),
            links: Mutex::default(),
            ended: Mutex::default(),
            reported: Mutex::default(),
            next_id: AtomicU64::new(1),
            pending_connections: AtomicUsize::new(0),
            silent: Mutex::default(),
            awaited: Mutex::default(),
        }
    }

    /// Returns the iroh endpoint that currently uses the relays and dials; `None` after close.
    pub fn endpoint(&self) -> Option<iroh::Endpoint> {
        Some(self.sockets.current()?.iroh)
    }

    /// Records that the endpoint can no longer be relied on, and tells Python. Only the first reason counts.
    pub fn fail(&self, reason: String) {
        // Closing stops the drivers too, and may do so on another thread while their tasks are still running.
        if self.closed.load(Ordering::Acquire) {
            return;
        }
        if self.failure.set(reason.clone()).is_ok() {
            self.inbox.push(Item::Failed(reason));
        }
    }

    /// Returns why the endpoint has failed, if it has.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Allocates an id for a connection, a swarm or a socket.
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the open connection with this id.
    pub fn link(&self, id: u64) -> Option<Arc<Link>> {
        lock(&self.links).get(&id).cloned()
    }

    /// Returns all open connections.
    pub fn links(&self) -> Vec<Arc<Link>> {
        lock(&self.links).values().cloned().collect()
    }

    /// Returns all open connections, and the QUIC totals of those that have ended.
    pub fn links_and_ended(&self) -> (Vec<Arc<Link>>, QuicTotals) {
        let links = lock(&self.links);
        let ended = lock(&self.ended);
        (links.values().cloned().collect(), *ended)
    }

    /// Adds a connection to the table. Returns false if the endpoint has closed.
    pub fn register(&self, link: &Arc<Link>) -> bool {
        // Checked under the lock: closing sets the flag first and then reads the table.
        let mut links = lock(&self.links);
        if self.closed.load(Ordering::Acquire) {
            return false;
        }
        links.insert(link.id, link.clone());
        true
    }

    /// Removes a connection that has ended, and keeps its QUIC totals.
    pub fn unregister(&self, link: &Link) {
        let last = ConnectionSnapshot::take(&link.quic, &link.congestion).quic;
        let mut links = lock(&self.links);
        if links.remove(&link.id).is_some() {
            let mut ended = lock(&self.ended);
            ended.add(&last);
        }
    }
}
