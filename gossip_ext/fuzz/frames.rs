//! libFuzzer's entry. wire/frame.rs is taken by path: the fuzzer builds neither iroh nor pyo3.

#![no_main]

mod check;
#[path = "../src/wire"]
mod wire {
    #[allow(dead_code)] // its encoder is not fuzzed
    pub mod frame;
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| check::frames(data));
