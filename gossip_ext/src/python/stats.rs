//! The Python class that holds one connection's statistics.

use pyo3::prelude::*;

use crate::net::addresses;
use crate::net::connection::Link;
use crate::net::stats::ConnectionSnapshot;

/// A snapshot of one connection's statistics.
#[pyclass(frozen, get_all, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct ConnectionStats {
    path: &'static str,
    remote_addr: String,
    rtt: f64,
    bytes_sent: u64,
    bytes_received: u64,
    lost_packets: u64,
    frames_sent: u64,
    frames_received: u64,
    queued_bytes: usize,
    queued_frames: usize,
    inbox_bytes: usize,
}

impl ConnectionStats {
    /// Takes a snapshot of a connection.
    pub fn read(link: &Link) -> Self {
        let quic = link.quic.stats();
        let snapshot = ConnectionSnapshot::take(&link.quic, &link.congestion);
        let (queued_bytes, queued_frames) = link.outbox().queued();
        Self {
            path: snapshot.path,
            remote_addr: snapshot
                .remote
                .as_ref()
                .map(addresses::format_address)
                .unwrap_or_default(),
            rtt: snapshot.rtt.as_secs_f64(),
            bytes_sent: quic.udp_tx.bytes,
            bytes_received: quic.udp_rx.bytes,
            lost_packets: quic.lost_packets,
            frames_sent: link.frames_out.get(),
            frames_received: link.frames_in.get(),
            queued_bytes,
            queued_frames,
            inbox_bytes: link.inbox.bytes(),
        }
    }
}
