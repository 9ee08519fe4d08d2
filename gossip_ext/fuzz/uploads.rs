//! The libFuzzer target for compressed uploads. The sources are included by path, as in `batches.rs`.

#![no_main]
#![allow(dead_code, unused_imports)] // some items are used only by the library

mod check_upload;
#[path = "../src/wire"]
mod wire {
    pub mod batch;
    pub mod compress;
    pub mod event;
    pub mod upload;
    pub mod verify;
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| check_upload::check(data));
