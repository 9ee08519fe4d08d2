//! The libFuzzer target for frames. `wire/frame.rs` is included by path, so the fuzzer does not build the extension.

#![no_main]

mod check;
#[path = "../src/wire"]
mod wire {
    #[allow(dead_code)] // its encoder is not fuzzed
    pub mod frame;
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| check::frames(data));
