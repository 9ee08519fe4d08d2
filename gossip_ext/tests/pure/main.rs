//! The files of the library that know neither pyo3 nor tokio, taken by path since it keeps them private: their own unit
//! tests run here, without a second build of the whole library for tests, and so do those beside this file. One program
//! and not one for each: linking takes as long as compiling.

#![allow(dead_code, unused_imports)] // what of these files only the library uses

#[path = "../../fuzz/check.rs"]
mod check;
#[path = "../../src/wire/mod.rs"]
mod wire;

mod batches;
mod chains;
mod faults;
mod frames;
mod paces;
mod runs;
mod sealing;
mod tokens;
