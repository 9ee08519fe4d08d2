//! Assembles `net`, `relay` and `gossip` into one endpoint: binding, dialling, socket replacement and closing.

pub mod accept;
pub mod dial;
pub mod factory;
pub mod faults;
pub mod findings;
pub mod knocker;
pub mod lifecycle;
pub mod liveness;
pub mod rebuild;
pub mod server_configs;
pub mod state;
