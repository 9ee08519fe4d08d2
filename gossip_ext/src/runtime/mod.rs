//! Infrastructure for all network code: the tokio runtime, the inbox, counters, errors and fork safety.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub mod counters;
pub mod error;
pub mod executor;
pub mod fd;
pub mod inbox;
pub mod mode;
pub mod process;
pub mod signal;
pub mod spin;
pub mod writers;

/// Locks a mutex, ignoring poisoning.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
