//! The invariants of compressed uploads, shared by the fuzzer and `cargo test`.

use crate::wire::upload::{MAX_BYTES, MAX_RATIO, compress, decompress};

/// Checks arbitrary bytes both as an upload and as a message.
pub fn check(input: &[u8]) {
    assert_bounded(input);
    if let Some(upload) = compress(input) {
        assert_eq!(decompress(&upload, input.len()).as_deref(), Some(input));
        assert_bounded(&upload);
    }
}

/// Asserts that an upload is refused, or stays within its limits and expands only to base64.
fn assert_bounded(upload: &[u8]) {
    let Some(message) = decompress(upload, usize::MAX) else {
        return;
    };
    assert!(upload.len() < message.len());
    assert!(message.len() <= MAX_BYTES.min(upload.len() * MAX_RATIO));
    assert_eq!(decompress(&upload[..upload.len() - 1], usize::MAX), None);
    assert_eq!(decompress(upload, message.len() - 1), None);
    assert!(count_not_base64(&message) <= count_not_base64(upload));
}

fn count_not_base64(bytes: &[u8]) -> usize {
    let is_base64 = |one: &u8| one.is_ascii_alphanumeric() || b"+/".contains(one);
    bytes.iter().filter(|one| !is_base64(one)).count()
}
