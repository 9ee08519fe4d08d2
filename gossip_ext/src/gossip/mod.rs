//! The iroh-gossip binding: runs one swarm for each topic, and signs, sends and verifies its events.

pub mod assignment;
pub mod broadcast;
pub mod link;
pub mod message;
pub mod node;
pub mod overlay;
pub mod protocol;
pub mod receive;
pub mod repair_cache;
pub mod swarm;
pub mod tasks;
pub mod watchdog;
