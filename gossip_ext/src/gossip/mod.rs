//! Topics over iroh-gossip: who may take part, and what a swarm sends and hears.

pub mod broadcast;
pub mod kept;
pub mod overlay;
pub mod peers;
pub mod receive;
pub mod swarm;
pub mod watchdog;
