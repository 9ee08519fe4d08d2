//! Wire formats and the rules for sending them: frames, lanes, signed batches, close codes and relay tokens.
//!
//! Nothing here does I/O, reads a clock, or uses tokio or pyo3, so tests and fuzzers compile these files alone.

pub mod alpn;
pub mod batch;
pub mod bundle;
pub mod chain;
pub mod chunk;
pub mod claim;
pub mod close;
pub mod compress;
pub mod event;
pub mod frame;
pub mod knock;
pub mod meter;
pub mod outbox;
pub mod pace;
pub mod pieces;
pub mod pins;
pub mod proxy;
pub mod queue;
pub mod run;
pub mod silence;
pub mod token;
pub mod tree;
pub mod upload;
pub mod verify;
pub mod vouch;
pub mod window;
