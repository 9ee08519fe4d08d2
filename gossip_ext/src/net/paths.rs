//! Classifies a connection's path as direct or relayed, and counts changes between the two.

use std::net::SocketAddr;
use std::sync::Arc;

use iroh::TransportAddr;
use iroh::endpoint::PathList;
use n0_future::StreamExt;

use crate::net::connection::Link;
use crate::runtime::counters::Counters;

/// Returns the kind of the path in use: `direct` or `relay`. Before a path is selected, it returns the kind of the open
/// paths, `mixed` if both kinds are open, or `none`. A connection that has moved to a direct path keeps its relay path
/// as a fallback.
pub fn kind(paths: &PathList<'_>) -> &'static str {
    let (mut direct, mut relay) = (false, false);
    for path in paths.iter() {
        if path.is_selected() {
            return if path.is_relay() { "relay" } else { "direct" };
        }
        direct |= path.is_ip();
        relay |= path.is_relay();
    }
    match (direct, relay) {
        (true, false) => "direct",
        (false, true) => "relay",
        (true, true) => "mixed",
        (false, false) => "none",
    }
}

/// Returns the peer's address on the direct path in use, if the connection uses one.
pub fn direct_address(paths: &PathList<'_>) -> Option<SocketAddr> {
    match paths.iter().find(|path| path.is_selected())?.remote_addr() {
        TransportAddr::Ip(address) => Some(*address),
        _ => None,
    }
}

/// Counts the path changes of one connection until it ends, and records its last direct address. Without relays there
/// are no changes, and this task is not started.
pub async fn follow(counters: Arc<Counters>, link: Arc<Link>) {
    // Subscribe before the first check, so that no change is missed.
    let mut events = link.quic.path_events();
    let handle = Arc::downgrade(&link);
    drop(link);
    let mut last = "none";
    loop {
        let Some(link) = handle.upgrade() else {
            return;
        };
        let now = kind(&link.quic.paths());
        link.last_direct_address();
        drop(link);
        if now != last && matches!(now, "direct" | "relay") {
            match (last, now) {
                ("none", _) => {} // the first path is not a change
                (_, "direct") => counters.paths_to_direct.inc(),
                _ => counters.paths_to_relay.inc(),
            }
            last = now;
        }
        if events.next().await.is_none() {
            return;
        }
    }
}
