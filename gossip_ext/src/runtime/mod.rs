//! Infrastructure for all network code: the tokio runtime, the inbox, counters, errors and fork safety.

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
