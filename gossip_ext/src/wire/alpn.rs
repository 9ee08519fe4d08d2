//! The ALPN identifiers of the protocols that an endpoint serves.

/// The ALPN of framed streams, used between hubs and spokes.
pub const FRAMED_ALPN: &[u8] = b"alkhub/1";

/// The ALPN of iroh-gossip.
pub const GOSSIP_ALPN: &[u8] = b"/iroh-gossip/1";

/// Offered after `FRAMED_ALPN` to ask for the timeouts of a connection between a spoke and its hub. Never selected.
pub const HUB_LINK_MARKER: &[u8] = b"broker/hub-link/1";

/// An ALPN that no endpoint serves. Its refusal shows that the peer is running.
pub const UNSERVED_ALPN: &[u8] = b"broker/unserved/1";
