//! Relay support: the relay server, and the client side that uses relays, probes them and detects their failure.

pub mod access;
pub mod client;
pub mod credentials;
pub mod diagnosis;
pub mod dns;
pub mod echo;
pub mod fault;
pub mod listener;
pub mod local;
pub mod loss;
pub mod probe;
pub mod proxy;
pub mod refusal;
pub mod reports;
pub mod retired;
pub mod roster;
pub mod server;
pub mod tls;
pub mod tunnel;
pub mod verifier;
pub mod voucher;
