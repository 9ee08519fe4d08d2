//! The ALPN identifiers of the protocols that an endpoint serves.

/// The ALPN of framed streams, used between hubs and spokes.
pub const FRAMED_ALPN: &[u8] = b"alkhub/1";

/// The ALPN of iroh-gossip.
pub const GOSSIP_ALPN: &[u8] = b"/iroh-gossip/1";

/// The ALPN of relay probes. Any peer other than the endpoint's own prober is refused as not admitted.
pub const PROBE_ALPN: &[u8] = b"broker/probe/1";
