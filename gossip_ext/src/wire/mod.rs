//! Bytes, and when they go: frames, lanes, signed batches, tokens. Pure: tests and fuzzers take these files by path.

pub mod batch;
pub mod chain;
pub mod chunk;
pub mod event;
pub mod frame;
pub mod outbox;
pub mod pace;
pub mod run;
pub mod token;
pub mod tree;
pub mod verify;
