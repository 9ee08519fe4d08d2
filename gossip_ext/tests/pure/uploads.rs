//! Tests of compressed uploads (`wire/upload.rs`).

use std::fs;

use data_encoding::BASE64;

use super::check_upload::check;
use super::rig::*;
use crate::wire::upload::{MAX_BYTES, MAX_RATIO, compress, decompress};

const CORPUS: &str = "../tests/fuzz/corpus/uploads";
const STEP: usize = 23_040;

fn piece(data: &[u8]) -> Vec<u8> {
    let hash = "5e".repeat(32);
    let detail = format!(r#"{{"sha256":"{hash}","data":"{}"}}"#, BASE64.encode(data));
    event(1, &detail).into_bytes()
}

/// Returns random bytes below `values`. The fewer the values, the better they compress.
fn noise(random: &mut Random, size: usize, values: usize) -> Vec<u8> {
    (0..size).map(|_| random.below(values) as u8).collect()
}

/// Returns an upload with a head of spaces and no tail, without the checks of `compress`.
fn forged(head: usize, data: &[u8]) -> Vec<u8> {
    let body = zstd::bulk::compress(data, 1).unwrap();
    let size = (head as u16).to_be_bytes();
    [&[3][..], &size, &[0, 0], &vec![b' '; head], &body].concat()
}

fn size_of_message(upload: &[u8]) -> Option<usize> {
    decompress(upload, usize::MAX).map(|message| message.len())
}

#[test]
fn a_piece_shrinks_to_its_compressed_data_and_comes_back_whole() {
    for size in [STEP - 2, STEP - 1, STEP] {
        for (values, compressed) in [(256, STEP), (16, STEP * 6 / 10), (1, 0)] {
            let message = piece(&noise(&mut Random(1), size, values));
            let upload = compress(&message).unwrap();
            assert!(upload.len() < compressed + 400);
            assert_eq!(decompress(&upload, message.len()).unwrap(), message);
            assert_eq!(decompress(&upload, message.len() - 1), None);
        }
    }
}

#[test]
fn a_message_that_a_hub_would_refuse_as_an_upload_stays_as_it_is() {
    let too_large = piece(&noise(&mut Random(1), MAX_BYTES, 256));
    let too_uniform = format!(r#""{}""#, "A".repeat(STEP));
    let padded_inside = format!(r#""{}""#, "QQ==".repeat(100));
    assert_eq!(compress(&too_large), None);
    for message in [&too_uniform, &padded_inside, r#""QUJD""#, r#""""#, ""] {
        assert_eq!(compress(message.as_bytes()), None);
    }
}

#[test]
fn a_message_above_the_largest_size_is_refused() {
    let zeros = vec![0; (MAX_BYTES - 1_000) / 4 * 3];
    assert_eq!(size_of_message(&forged(1_000, &zeros)), Some(MAX_BYTES));
    assert_eq!(size_of_message(&forged(1_001, &zeros)), None);
    assert_eq!(size_of_message(&forged(1_000, &vec![0; 3 << 20])), None);
}

#[test]
fn a_message_above_the_largest_ratio_is_refused() {
    for head in 0..400 {
        let upload = forged(head, &[0; STEP]);
        let size = head + STEP / 3 * 4;
        let is_allowed = size <= upload.len() * MAX_RATIO;
        assert_eq!(size_of_message(&upload), is_allowed.then_some(size));
    }
}

#[test]
fn the_data_must_be_whole_groups_of_the_stated_size() {
    let upload = forged(0, &[0; 300]);
    let (header, body) = upload.split_at(5);
    let mut compressor = zstd::bulk::Compressor::new(1).unwrap();
    compressor.include_contentsize(false).unwrap();
    let unstated = compressor.compress(&[0; 300]).unwrap();
    assert_eq!(size_of_message(&upload), Some(400));
    assert_eq!(size_of_message(&forged(0, &[0; 301])), None);
    assert_eq!(size_of_message(&forged(0, &[])), None);
    assert_eq!(size_of_message(&[header, body, body].concat()), None);
    assert_eq!(size_of_message(&[header, &unstated].concat()), None);
}

fn mutated(random: &mut Random, original: &[u8]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..=random.below(3) {
        let at = random.below(bytes.len());
        match random.below(5) {
            0 => bytes[at] ^= 1 << random.below(8),
            1 => bytes[at] = *random.pick(b"\x00\xff\"=\\"),
            2 => bytes.insert(at, random.next() as u8),
            3 => bytes.truncate(at + 1),
            _ => bytes.extend_from_within(at..),
        }
    }
    bytes
}

#[test]
fn mutated_uploads_and_messages_keep_the_invariants() {
    let mut accepted = 0;
    for seed in 0..200 {
        let mut random = Random(seed);
        let size = 100 + random.below(2_000);
        let values = *random.pick(&[1, 2, 16, 256]);
        let message = piece(&noise(&mut random, size, values));
        let upload = compress(&message).unwrap();
        for _ in 0..50 {
            let damaged = mutated(&mut random, &upload);
            accepted += usize::from(size_of_message(&damaged).is_some());
            check(&damaged);
            check(&mutated(&mut random, &message));
        }
        // The decoder's context is shared, so a damaged upload must not affect the next.
        assert_eq!(decompress(&upload, usize::MAX).unwrap(), message);
    }
    assert!((1_000..9_000).contains(&accepted), "{accepted} of 10,000");
}

#[test]
fn the_fuzzing_corpus_keeps_the_invariants() {
    for entry in fs::read_dir(CORPUS).expect("the corpus is committed") {
        check(&fs::read(entry.unwrap().path()).unwrap());
    }
}
