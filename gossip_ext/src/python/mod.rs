//! The border: what Python calls and is given, and the runtime on its event loop.

pub mod batch;
pub mod endpoint;
pub mod error;
pub mod fanout;
pub mod fd;
pub mod inbox;
pub mod keys;
pub mod overview;
pub mod process;
pub mod runtime;
pub mod signal;
pub mod spin;
pub mod stats;
pub mod swarm;
