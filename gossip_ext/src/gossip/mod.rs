//! The iroh-gossip binding: runs one swarm for each topic, and signs, sends and verifies its events.

use std::sync::{Mutex, MutexGuard, PoisonError};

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

/// Locks a mutex, ignoring poisoning.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
