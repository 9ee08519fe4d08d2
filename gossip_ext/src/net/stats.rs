//! Snapshots of the statistics that QUIC keeps for each connection.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use iroh::TransportAddr;
use iroh::endpoint::Connection;

use crate::net::paths;

const KINDS: usize = 8;

/// What [`Quic`] counts, in its order.
const NAMES: [&str; KINDS] = [
    "datagrams_in",
    "datagrams_out",
    "bytes_in",
    "bytes_out",
    "packets_out",
    "packets_lost",
    "bytes_lost",
    "congestion_events",
];

/// What QUIC has counted, of one connection or of many.
#[derive(Debug, Default, Clone, Copy)]
pub struct Quic([u64; KINDS]);

impl Quic {
    /// Adds what `other` counts.
    pub fn add(&mut self, other: &Self) {
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(sum, n)| *sum += n);
    }

    /// Whichever of both is more, one by one.
    pub fn most(&mut self, other: &Self) {
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(most, n)| *most = n.max(*most));
    }

    pub fn named(&self) -> HashMap<&'static str, u64> {
        NAMES.into_iter().zip(self.0).collect()
    }
}

/// What a connection is like now, and what QUIC has counted of it.
#[derive(Debug)]
pub struct Reading {
    /// `direct`, `relay`, `mixed` or `none`, see [`paths::kind`].
    pub path: &'static str,
    /// Where the peer is on the path in use; `None` without one.
    pub remote: Option<TransportAddr>,
    /// Of the path in use.
    pub rtt: Duration,
    /// Since it opened.
    pub quic: Quic,
}

impl Reading {
    /// Now. `congestion` keeps the events that were seen: QUIC counts them by path, and forgets a path that has closed.
    pub fn of(connection: &Connection, congestion: &AtomicU64) -> Self {
        let paths = connection.paths();
        let mut events = 0;
        let (mut remote, mut rtt) = (None, Duration::ZERO);
        for path in paths.iter() {
            let stats = path.stats();
            events += stats.congestion_events;
            if path.is_selected() || remote.is_none() {
                remote = Some(path.remote_addr().clone());
                rtt = stats.rtt;
            }
        }
        let events = congestion.fetch_max(events, Ordering::Relaxed).max(events);
        let stats = connection.stats();
        Self {
            path: paths::kind(&paths),
            remote,
            rtt,
            quic: Quic([
                stats.udp_rx.datagrams,
                stats.udp_tx.datagrams,
                stats.udp_rx.bytes,
                stats.udp_tx.bytes,
                stats.sent_packets,
                stats.lost_packets,
                stats.lost_bytes,
                events,
            ]),
        }
    }
}
