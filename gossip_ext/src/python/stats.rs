//! The Python classes that hold the statistics of one connection and of a whole endpoint.
//!
//! An overview is one pass over the connections, plus the totals of those that have ended. It uses the counters that
//! QUIC keeps anyway, so the data path does no extra counting.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use pyo3::prelude::*;

use crate::net::addresses;
use crate::net::connection::Link;
use crate::net::core::Core;
use crate::net::stats::{ConnectionSnapshot, QuicTotals};
use crate::runtime::lock;
use crate::wire::alpn::{FRAMED_ALPN, GOSSIP_ALPN};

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
    acknowledged_bytes: u64,
    unacknowledged_bytes: usize,
    frames_sent: u64,
    frames_received: u64,
    queued_bytes: usize,
    queued_frames: usize,
    inbox_bytes: usize,
    partial_bytes: usize,
}

impl ConnectionStats {
    /// Takes a snapshot of a connection.
    pub fn read(link: &Link) -> Self {
        let quic = link.quic.stats();
        let snapshot = ConnectionSnapshot::take(&link.quic, &link.congestion);
        let (queued_bytes, queued_frames) = link.outbox().queued();
        let (acknowledged_bytes, flight) = link.flight.acknowledged();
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
            acknowledged_bytes,
            unacknowledged_bytes: flight + link.outbox().unwritten(),
            frames_sent: link.frames_out.get(),
            frames_received: link.frames_in.get(),
            queued_bytes,
            queued_frames,
            inbox_bytes: link.inbox.bytes(),
            partial_bytes: link.partial_bytes.load(Ordering::Relaxed),
        }
    }
}

/// A histogram of round-trip times: the count in each bucket (not cumulative, with the overflow bucket last), and the
/// sum in seconds.
type RttHistogram = (Vec<u64>, f64);

/// The statistics of all connections that use one ALPN.
#[derive(Default)]
struct Protocol {
    quic: QuicTotals,
    rtt: HashMap<&'static str, RttHistogram>,
}

impl Protocol {
    fn count(&mut self, snapshot: &ConnectionSnapshot, bounds: &[f64]) {
        self.quic.add(&snapshot.quic);
        let rtt = snapshot.rtt.as_secs_f64();
        let (counts, sum) = self
            .rtt
            .entry(snapshot.path)
            .or_insert_with(|| (vec![0; bounds.len() + 1], 0.0));
        counts[bounds.partition_point(|bound| *bound < rtt)] += 1;
        *sum += rtt;
    }
}

/// A snapshot of one endpoint's statistics.
#[pyclass(frozen, get_all, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct Overview {
    quic: HashMap<&'static str, HashMap<&'static str, u64>>,
    rtt: HashMap<&'static str, HashMap<&'static str, RttHistogram>>,
    paths: Vec<(u64, &'static str)>,
    queued_bytes: usize,
    queued_frames: usize,
    inbox_bytes: usize,
    sockets: Vec<String>,
}

impl Overview {
    /// Takes a snapshot. `bounds` are the ascending upper bounds, in seconds, of the round-trip histogram.
    pub fn read(core: &Core, bounds: &[f64]) -> Self {
        let (links, ended) = core.links_and_ended();
        let mut framed = Protocol {
            quic: ended,
            ..Protocol::default()
        };
        let (mut paths, mut queued, mut inbox_bytes) = (Vec::with_capacity(links.len()), (0, 0), 0);
        for link in &links {
            let snapshot = ConnectionSnapshot::take(&link.quic, &link.congestion);
            framed.count(&snapshot, bounds);
            paths.push((link.id, snapshot.path));
            let (bytes, frames) = link.outbox().queued();
            queued = (queued.0 + bytes, queued.1 + frames);
            inbox_bytes += link.inbox.bytes();
        }
        let (live, ended) = core.admission.peers.snapshots();
        let mut gossip = Protocol {
            quic: ended,
            ..Protocol::default()
        };
        live.iter()
            .for_each(|snapshot| gossip.count(snapshot, bounds));
        {
            // Totals must never decrease, even if a connection ends while they are being read.
            let mut reported = lock(&core.reported);
            for (protocol, reported) in [&mut framed, &mut gossip]
                .into_iter()
                .zip(reported.iter_mut())
            {
                reported.merge_max(&protocol.quic);
                protocol.quic = *reported;
            }
        }
        let alpns = [FRAMED_ALPN, GOSSIP_ALPN].map(|alpn| std::str::from_utf8(alpn).unwrap_or("?"));
        Self {
            quic: HashMap::from([
                (alpns[0], framed.quic.by_name()),
                (alpns[1], gossip.quic.by_name()),
            ]),
            rtt: HashMap::from([(alpns[0], framed.rtt), (alpns[1], gossip.rtt)]),
            paths,
            queued_bytes: queued.0,
            queued_frames: queued.1,
            inbox_bytes,
            sockets: core
                .sockets
                .bound()
                .iter()
                .map(ToString::to_string)
                .collect(),
        }
    }
}
