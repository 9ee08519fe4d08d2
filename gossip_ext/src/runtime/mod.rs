//! Infrastructure for all network code: the tokio runtime, the inbox, counters, errors, panics and fork safety.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub mod closing;
pub mod counters;
pub mod error;
pub mod executor;
#[cfg(unix)]
pub mod fd;
pub mod inbox;
pub mod mode;
pub mod pacing;
pub mod panics;
#[cfg(unix)]
pub mod pipe;
pub mod process;
#[cfg(unix)]
pub mod signal;
pub mod spin;
#[cfg(windows)]
mod windows;
pub mod writers;

#[cfg(windows)]
pub use windows::{fd, pipe, signal};

/// Locks a mutex, ignoring poisoning.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
