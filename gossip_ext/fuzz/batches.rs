//! The libFuzzer target for signed batches. It checks the decoder on arbitrary bytes, including bytes that a swarm
//! member has signed. The sources are included by path. They need only iroh's keys, so Cargo.toml renames `iroh-base`
//! to `iroh`.
//!
//! An input is a byte of flags, a byte for the first sequence number, and then the part of the batch after its topic
//! or, with the first flag, the whole message, which may be compressed. `tests/fuzz` uses the same layout to replay the
//! corpus through the built extension.

#![no_main]
#![allow(dead_code, unused_imports)] // some items are used only by the library

#[path = "../src/wire"]
mod wire {
    pub mod batch;
    pub mod bundle;
    pub mod compress;
    pub mod event;
    pub mod frame;
    pub mod verify;
}

use std::sync::LazyLock;

use bytes::Bytes;
use iroh::{PublicKey, SecretKey};
use serde_json::Value;
use wire::batch::{CONTEXT, MAX_SEQ, format_epoch};
use wire::compress::{compress, decompress};
use wire::{bundle, event};
use wire::verify::{Item, open, template};

const TOPIC: &str = "t";
const EPOCH: u64 = 0x0123_4567_89ab_cdef;
const RAW: u8 = 1;
const HEAD: u8 = 2;
const LATE: u8 = 4;
const LIMIT: usize = 4_096;

static SECRET: LazyLock<SecretKey> = LazyLock::new(|| SecretKey::from_bytes(&[1; 32]));
static PUBLISHER: LazyLock<PublicKey> = LazyLock::new(|| SECRET.public());

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let [flags, number, rest @ ..] = data else {
        return;
    };
    if flags & RAW != 0 {
        // These bytes are unsigned, so they must be rejected.
        assert!(open(TOPIC, rest).is_err());
        assert_bounded_and_reversible(&Bytes::copy_from_slice(rest));
        assert_bundle_is_bounded(Bytes::copy_from_slice(rest));
        assert_bundle_is_bounded(compress(rest).unwrap_or_default());
        return;
    }
    let first = match flags & LATE {
        0 => u64::from(*number),
        _ => MAX_SEQ - u64::from(*number),
    };
    let signed = signed(flags & HEAD != 0, first, rest);
    if let Ok(opened) = open(TOPIC, &signed) {
        assert_eq!(
            (opened.header.publisher, opened.header.first),
            (*PUBLISHER, first)
        );
        assert!(first + opened.items.len() as u64 <= MAX_SEQ + 1);
        for (seq, item) in (first..).zip(&opened.items) {
            match (item, item.parts()) {
                (Item::Message(message), _) => assert_matches_batch(message, seq),
                (_, Some((detail, tail))) => {
                    let mut message = Vec::new();
                    template(TOPIC, &opened.header).join(&mut message, detail, seq, tail);
                    assert_matches_batch(&message, seq);
                    assert_self_contained(detail, tail);
                }
                _ => {}
            }
        }
    }
    assert!(open("other", &signed).is_err());
});

fn signed(head: bool, first: u64, rest: &[u8]) -> Vec<u8> {
    let mut out = CONTEXT.to_vec();
    out.extend([1, u8::from(head)]);
    out.extend(PUBLISHER.as_bytes());
    out.extend(PUBLISHER.as_bytes());
    for number in [EPOCH, first, 0] {
        out.extend(number.to_be_bytes());
    }
    out.extend([0; 32]);
    out.push(TOPIC.len() as u8);
    out.extend(TOPIC.as_bytes());
    out.extend(rest);
    let signature = SECRET.sign(&out);
    out.extend(signature.to_bytes());
    out.split_off(CONTEXT.len())
}

/// Asserts that a message decompresses to no more than the limit, and that compressing it loses nothing.
fn assert_bounded_and_reversible(message: &Bytes) {
    if let Ok(content) = decompress(message, LIMIT) {
        assert!(content.len() <= LIMIT || content == message);
    }
    if let Some(compressed) = compress(message) {
        assert!(compressed.len() < message.len());
        assert_eq!(decompress(&compressed, message.len()).as_ref(), Ok(message));
        assert!(decompress(&compressed, message.len() - 1).is_err());
    }
}

/// Asserts that a stream's bundle yields only frames within the limit, which make up its whole content.
fn assert_bundle_is_bounded(payload: Bytes) {
    let mut frames = Vec::new();
    let size = bundle::unpack(payload.clone(), LIMIT, &mut frames);
    if let Some(size) = size.filter(|_| wire::compress::is_compressed(&payload)) {
        assert!(size <= bundle::MAX_BYTES);
        assert!(frames.iter().all(|one| (1..=LIMIT).contains(&one.len())));
        assert_eq!(frames.iter().map(|one| 4 + one.len()).sum::<usize>(), size);
    }
}

/// Asserts that, within a valid JSON list, the detail is exactly one value and the tail exactly one object.
fn assert_self_contained(detail: &[u8], tail: &[u8]) {
    let list = [b"[1,", detail, b",{", event::extra_members(tail), b"},2]"].concat();
    if let Ok(list) = serde_json::from_slice::<Vec<Value>>(&list) {
        let added = list[2].as_object().expect("what is added to meta");
        assert_eq!((list.len(), &list[0], &list[3]), (4, &1.into(), &2.into()));
        assert!(
            ["author", "epoch", "seq"]
                .iter()
                .all(|key| !added.contains_key(*key))
        );
    }
}

/// Asserts that an independent JSON decoder finds the batch's fields in the message, if the message is valid JSON.
fn assert_matches_batch(message: &[u8], seq: u64) {
    let Ok(value) = serde_json::from_slice::<Value>(message) else {
        return;
    };
    let meta = &value["meta"];
    assert_eq!(value["type"], TOPIC);
    assert_eq!(meta["author"], PUBLISHER.to_string());
    assert_eq!(meta["epoch"], format_epoch(EPOCH));
    assert_eq!(meta["seq"], seq);
}
