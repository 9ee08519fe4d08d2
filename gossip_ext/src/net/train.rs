//! Sends the trains of `wire/meter.rs` as QUIC datagrams, which are never repeated and hold up no stream.

use bytes::Bytes;
use iroh::endpoint::Connection;
use tokio::time::Instant;

use crate::net::congestion::SharedMeter;

/// The beginning of each datagram of a train. That of an event is JSON.
const MARKER: &[u8] = b"\0train";

/// The largest train, whatever the caller asks for.
const MAX_BYTES: usize = 32 * 1024;

/// Sends about `bytes` of padding at once, unless the peer accepts no datagrams.
pub fn send(connection: &Connection, meter: &SharedMeter, bytes: usize) {
    let Some(size) = connection.max_datagram_size() else {
        return;
    };
    let mut padding = MARKER.to_vec();
    padding.resize(size.max(MARKER.len()), 0);
    let padding = Bytes::from(padding);
    // A peer acknowledges every second packet immediately, and would delay an odd last one.
    let count = bytes.min(MAX_BYTES) / (2 * padding.len()) * 2;
    let total = (count * padding.len()) as u64;
    meter.lock().expect_train(total, Instant::now().into_std());
    for _ in 0..count {
        // A connection that has ended measures nothing, and its reader reports the end.
        let _ = connection.send_datagram(padding.clone());
    }
}

/// Returns whether a datagram belongs to a train, and so has done its work by arriving.
pub fn is_padding(datagram: &[u8]) -> bool {
    datagram.starts_with(MARKER)
}
