//! Relay support: the relay server, and the client side that uses relays, probes them and detects their failure.

pub mod access;
pub mod client;
pub mod dns;
pub mod loss;
pub mod probe;
pub mod retired;
pub mod server;
pub mod tls;
