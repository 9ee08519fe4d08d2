//! Classifies a connection's path as direct or relayed.

use std::net::SocketAddr;

use iroh::TransportAddr;
use iroh::endpoint::PathList;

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
