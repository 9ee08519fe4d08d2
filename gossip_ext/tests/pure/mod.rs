//! Tests of the `wire` module. They are a module of the library, which keeps `wire` private.

#[path = "../../fuzz/check.rs"]
mod check;
#[path = "../../fuzz/check_upload.rs"]
mod check_upload;

mod chains;
mod compression;
mod faults;
mod frames;
mod outages;
mod pacing;
mod queue;
mod rig;
mod round_trips;
mod runs;
mod silence;
mod tokens;
mod uploads;
mod window;
