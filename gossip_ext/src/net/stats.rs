//! Snapshots of the statistics that QUIC keeps for each connection.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use iroh::TransportAddr;
use iroh::endpoint::Connection;

use crate::net::paths;

const COUNTER_COUNT: usize = 8;

/// The names of the values in [`QuicTotals`], in order.
const NAMES: [&str; COUNTER_COUNT] = [
    "datagrams_in",
    "datagrams_out",
    "bytes_in",
    "bytes_out",
    "packets_out",
    "packets_lost",
    "bytes_lost",
    "congestion_events",
];

/// QUIC's counters for one connection, or their sums over several.
#[derive(Debug, Default, Clone, Copy)]
pub struct QuicTotals([u64; COUNTER_COUNT]);

impl QuicTotals {
    /// Adds the counters of `other`.
    pub fn add(&mut self, other: &Self) {
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(sum, n)| *sum += n);
    }

    /// Raises each counter to the value in `other`, if that is larger.
    pub fn merge_max(&mut self, other: &Self) {
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(max, n)| *max = n.max(*max));
    }

    /// Returns the counters by name.
    pub fn by_name(&self) -> HashMap<&'static str, u64> {
        NAMES.into_iter().zip(self.0).collect()
    }
}

/// A connection's current path and round-trip time, and its QUIC counters.
#[derive(Debug)]
pub struct ConnectionSnapshot {
    /// `direct`, `relay`, `mixed` or `none`, see [`paths::kind`].
    pub path: &'static str,
    /// The peer's address on the path in use; `None` without a path.
    pub remote: Option<TransportAddr>,
    /// The round-trip time of the path in use.
    pub rtt: Duration,
    /// The counters since the connection opened.
    pub quic: QuicTotals,
}

impl ConnectionSnapshot {
    /// Takes a snapshot. `congestion` holds the highest count of congestion events seen so far, because QUIC counts
    /// them per path and forgets a path that has closed.
    pub fn take(connection: &Connection, congestion: &AtomicU64) -> Self {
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
            quic: QuicTotals([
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
