//! Tests of compressed gossip messages (`wire/compress.rs`).

use bytes::Bytes;

use super::rig::*;
use crate::wire::compress::{compress, decompress};
use crate::wire::verify::Fault;

const REFUSED: Result<Bytes, Fault> = Err(Fault::BadCompression);

/// Returns a batch and its compressed form.
fn sample() -> (Bytes, Bytes) {
    let detail = r#"{"sensor":"line-3","unit":"celsius"}"#;
    let events: Vec<_> = (1..50).map(|seq| event(seq, detail)).collect();
    let batch = batch_of(1, &events);
    (batch.clone(), compress(&batch).unwrap())
}

fn stating(size: usize, message: &[u8]) -> Bytes {
    let size = (size as u32).to_be_bytes();
    [&message[..2], &size, &message[6..]].concat().into()
}

#[test]
fn a_batch_shrinks_and_comes_back_whole() {
    let (batch, compressed) = sample();
    assert!(compressed.len() < batch.len() / 2);
    assert_eq!(decompress(&compressed, LIMIT), Ok(batch.clone()));
    assert_eq!(decompress(&batch, LIMIT), Ok(batch));
}

#[test]
fn small_and_random_messages_are_not_compressed() {
    let mut random = Random(1);
    let noise: Vec<u8> = (0..LIMIT).map(|_| random.next() as u8).collect();
    assert_eq!(compress(&noise), None);
    assert_eq!(compress(&[0; 511]), None);
    assert!(compress(&[0; 512]).is_some());
}

#[test]
fn a_size_above_the_limit_is_refused() {
    let (batch, compressed) = sample();
    assert_eq!(decompress(&compressed, batch.len() - 1), REFUSED);
    assert_eq!(decompress(&compressed, batch.len()), Ok(batch));
}

#[test]
fn a_false_size_is_refused() {
    let (batch, compressed) = sample();
    for size in [0, batch.len() - 1, batch.len() + 1, u32::MAX as usize] {
        assert_eq!(decompress(&stating(size, &compressed), LIMIT), REFUSED);
    }
    let bomb = compress(&vec![0; 16 << 20]).unwrap();
    assert!(bomb.len() < LIMIT);
    assert_eq!(decompress(&stating(LIMIT, &bomb), LIMIT), REFUSED);
}

#[test]
fn a_truncated_message_is_refused_and_does_not_affect_the_next() {
    let (batch, compressed) = sample();
    for end in 2..compressed.len() {
        assert_eq!(decompress(&compressed.slice(..end), LIMIT), REFUSED);
        assert_eq!(decompress(&compressed, LIMIT), Ok(batch.clone()));
    }
}
