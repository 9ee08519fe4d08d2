//! Topics over iroh-gossip: who may take part, and what a swarm sends and hears.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub mod broadcast;
pub mod kept;
pub mod link;
pub mod message;
pub mod node;
pub mod overlay;
pub mod peers;
pub mod receive;
pub mod swarm;
pub mod watchdog;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
