//! Tests of the `wire` module, which is included by path because the library keeps it private. Its unit tests also run
//! here, which saves a second build of the whole library. All tests form one binary, because linking takes as long as
//! compiling.

#![allow(dead_code, unused_imports)] // some items are used only by the library

#[path = "../../fuzz/check.rs"]
mod check;
#[path = "../../src/wire/mod.rs"]
mod wire;

mod chains;
mod faults;
mod frames;
mod pacing;
mod queue;
mod rig;
mod round_trips;
mod runs;
mod tokens;
mod window;
