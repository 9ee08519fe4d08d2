//! The FFI boundary: the classes and functions that Python calls, and the conversion of arguments, results and errors.
//!
//! No other module uses pyo3. The methods are documented in `broker/_gossip_ext.pyi`.

pub mod args;
pub mod batch;
pub mod compress;
pub mod diagnostics;
pub mod endpoint;
pub mod error;
pub mod fanout;
pub mod inbox;
pub mod keys;
pub mod pieces;
pub mod proxy;
pub mod relay;
pub mod runtime;
pub mod signal;
pub mod stats;
pub mod swarm;
pub mod upload;
pub mod vouch;
