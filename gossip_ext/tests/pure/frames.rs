//! Replays the fuzzing corpus of the frame decoder (`wire/frame.rs`), which `make fuzz` extends.

use super::check;
use std::fs;
use std::path::Path;

/// The corpus is shared with the frame reader in Python, which uses the same input layout. The path is
/// relative to the crate, where cargo runs tests, because another checkout may have built this binary.
const CORPUS: &str = "../tests/fuzz/corpus/frames";

#[test]
fn the_decoder_passes_the_fuzzing_corpus() {
    let mut replayed = 0;
    for entry in fs::read_dir(Path::new(CORPUS)).expect("the corpus is committed") {
        check::frames(&fs::read(entry.unwrap().path()).unwrap());
        replayed += 1;
    }
    assert!(replayed >= 4, "only {replayed} inputs");
}

#[test]
fn short_streams_decode_like_the_reference() {
    // With a limit of 2 and two cuts, vary each of eight bytes to cover every header from empty to too large.
    for place in 0..8 {
        for length in 0..=4 {
            for (first, second) in [(0, 8), (1, 4), (3, 5), (4, 6)] {
                let mut input = vec![1, 2, first, second, 0, 0, 0, 1, b'a', 0, 0, 0];
                input[4 + place] = length;
                check::frames(&input);
            }
        }
    }
}
