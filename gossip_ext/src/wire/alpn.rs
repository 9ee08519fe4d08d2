//! The ALPN identifiers of the protocols that an endpoint serves.

/// The protocol of framed streams.
pub const ALPN: &[u8] = b"alkhub/1";

/// The ALPN of iroh-gossip.
pub const GOSSIP: &[u8] = b"/iroh-gossip/1";

/// What a prober asks for. A peer that asks for it is closed with what any stranger gets.
pub const PROBE: &[u8] = b"broker/probe/1";
