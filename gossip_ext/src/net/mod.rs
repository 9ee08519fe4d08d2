//! One endpoint: its sockets, who may connect, and its framed connections.

pub mod addresses;
pub mod admission;
pub mod bind;
pub mod close;
pub mod connection;
pub mod core;
pub mod metrics;
pub mod paths;
pub mod sockets;
pub mod stream;
