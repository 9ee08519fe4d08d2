//! Tests of compressed gossip messages (`wire/compress.rs`) and stream frames (`wire/bundle.rs`).

use bytes::{Bytes, BytesMut};

use super::rig::*;
use crate::wire::bundle;
use crate::wire::compress::{compress, decompress};
use crate::wire::frame::{self, Decoder};
use crate::wire::outbox::{Outbox, SharedFrames, TOPICS};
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

fn encoded(payloads: &[&[u8]]) -> BytesMut {
    let mut out = BytesMut::new();
    payloads.iter().for_each(|one| frame::encode(&mut out, one));
    out
}

fn unpacked(payload: Bytes, limit: usize) -> Option<Vec<Bytes>> {
    let mut out = Vec::new();
    bundle::unpack(payload, limit, &mut out).map(|_| out)
}

#[test]
fn compressed_frames_come_back_whole_and_in_order() {
    let mut random = Random(1);
    let noise: Vec<u8> = (0..20_000).map(|_| random.next() as u8).collect();
    let events = (1..900).map(|seq| event(seq, r#"{"unit":"celsius"}"#).into_bytes());
    let payloads: Vec<_> = [noise].into_iter().chain(events).collect();
    let shared = SharedFrames::encode(payloads.iter().map(Vec::as_slice));
    assert!(shared.compressed().bytes() < shared.bytes() / 2);

    let (mut outbox, mut decoder) = (Outbox::new(0, 0), Decoder::new(20_000));
    outbox.push_shared(TOPICS, shared.compressed());
    while let Some(batch) = outbox.take_events(1) {
        decoder.feed(&batch.chunks.concat());
        outbox.mark_written(&batch);
    }
    assert_eq!(outbox.queued(), (0, 0));
    let frames = std::iter::from_fn(|| decoder.next_frame().unwrap());
    let read = frames.flat_map(|frame| unpacked(frame, 20_000).unwrap());
    assert_eq!(read.collect::<Vec<_>>(), payloads);
}

#[test]
fn a_bundle_must_hold_whole_frames_within_both_limits() {
    let content = encoded(&[&[7; 1_000], &[8; 2_000]]);
    let whole = compress(&content).unwrap();
    assert_eq!(unpacked(whole.clone(), 2_000).map(|all| all.len()), Some(2));
    assert_eq!(unpacked(whole, 1_999), None);
    assert_eq!(unpacked(compress(&content[..2_500]).unwrap(), 2_000), None);
    let bomb = encoded(&[&vec![0; bundle::MAX_BYTES]]);
    assert_eq!(bundle::pack(&bomb), None);
    assert_eq!(unpacked(compress(&bomb).unwrap(), usize::MAX), None);
}

#[test]
fn a_truncated_message_is_refused_and_does_not_affect_the_next() {
    let (batch, compressed) = sample();
    for end in 2..compressed.len() {
        assert_eq!(decompress(&compressed.slice(..end), LIMIT), REFUSED);
        assert_eq!(decompress(&compressed, LIMIT), Ok(batch.clone()));
    }
}
