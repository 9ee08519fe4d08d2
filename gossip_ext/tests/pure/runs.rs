//! Tests of verifying batches together (`wire/run.rs`): one signature covers the preceding batches of its signer only.

use std::sync::Arc;

use super::rig::*;
use crate::wire::batch::{self, Builder, Push, hash};
use crate::wire::run;
use crate::wire::verify::{BatchCache, Fault};
use bytes::Bytes;
use iroh::{PublicKey, SecretKey};

/// Returns a valid chain of `count` batches with one event each.
fn chain(count: u64) -> Vec<Bytes> {
    let mut previous = [0; 32];
    let link = |seq| {
        let mut builder = builder(seq, LIMIT);
        builder.push(event(seq, "1").as_bytes());
        let data = builder.finish(&secret(1), previous);
        previous = hash(&data);
        data
    };
    (1..=count).map(link).collect()
}

/// Verifies the batches together, and returns the first sequence number or the fault of each.
fn opened(run: &[&[u8]]) -> Vec<Result<u64, Fault>> {
    let run: Vec<_> = run.iter().map(|data| Some(*data)).collect();
    let checked = run::open(TOPIC, &run, &mut BatchCache::default())
        .into_iter()
        .map(Option::unwrap);
    let first = |one: run::Checked| one.opened.map(|opened| opened.header.first);
    checked.map(first).collect()
}

/// Returns the batch with a corrupted signature.
fn with_bad_signature(data: &[u8]) -> Vec<u8> {
    let mut data = data.to_vec();
    *data.last_mut().unwrap() ^= 1;
    data
}

#[test]
fn batches_verify_together_in_any_order() {
    let chain = chain(4);
    let forward: Vec<&[u8]> = chain.iter().map(|data| &**data).collect();
    assert_eq!(opened(&forward), [Ok(1), Ok(2), Ok(3), Ok(4)]);
    let backward: Vec<&[u8]> = forward.iter().rev().copied().collect();
    assert_eq!(opened(&backward), [Ok(4), Ok(3), Ok(2), Ok(1)]);
}

#[test]
fn results_keep_the_positions_of_their_inputs() {
    let chain = chain(2);
    let checked = run::open(
        TOPIC,
        &[None, Some(&chain[0]), None, Some(b"x"), Some(&chain[1])],
        &mut BatchCache::default(),
    );
    let there: Vec<_> = checked.iter().map(Option::is_some).collect();
    assert_eq!(there, [false, true, false, true, true]);
    assert_eq!(checked[1].as_ref().unwrap().hash, hash(&chain[0]));
}

#[test]
fn only_the_exact_previous_batch_is_vouched_for() {
    let chain = chain(3);
    let forged = with_bad_signature(&chain[1]);
    let run: [&[u8]; 3] = [&chain[0], &forged, &chain[2]];
    assert_eq!(opened(&run), [Ok(1), Err(Fault::BadSignature), Ok(3)]);
}

#[test]
fn an_invalid_batch_vouches_for_nothing() {
    let chain = chain(2);
    let first = with_bad_signature(&chain[0]);
    let mut builder = builder(2, LIMIT);
    builder.push(event(2, "1").as_bytes());
    let second = with_bad_signature(&builder.finish(&secret(1), hash(&first)));
    assert_eq!(opened(&[&first, &second]), [Err(Fault::BadSignature); 2]);
}

#[test]
fn nobody_vouches_for_batches_of_another_signer() {
    let victim = with_bad_signature(&chain(1)[0]);
    let mut builder = Builder::new(TOPIC, secret(2).public(), EPOCH, 7, 2, LIMIT).unwrap();
    builder.push(b"1");
    let named = builder.finish(&secret(2), hash(&victim));
    assert_eq!(
        opened(&[&victim, &named]),
        [Err(Fault::BadSignature), Ok(2)]
    );
}

#[test]
fn the_signature_of_a_vouched_batch_is_not_checked() {
    // The skipped check is only observable if a signer vouches for its own batch with an invalid signature.
    let first = with_bad_signature(&chain(1)[0]);
    let mut builder = builder(2, LIMIT);
    builder.push(event(2, "1").as_bytes());
    let second = builder.finish(&secret(1), hash(&first));
    assert_eq!(opened(&[&first, &second]), [Ok(1), Ok(2)]);
}

/// Returns a publisher derived from `number`, and a batch with one event of that publisher.
fn lone(number: u16) -> (PublicKey, Bytes) {
    let mut bytes = [0; 32];
    bytes[..2].copy_from_slice(&number.to_be_bytes());
    let (secret, epoch) = (SecretKey::from_bytes(&bytes), batch::format_epoch(EPOCH));
    let publisher = secret.public();
    let mut builder = Builder::new(TOPIC, publisher, EPOCH, 1, 1, LIMIT).unwrap();
    let meta = format!(r#"{{"author":"{publisher}","epoch":"{epoch}","seq":1}}"#);
    let event = format!(r#"{{"type":"{TOPIC}","detail":1,"meta":{meta}}}"#);
    assert_eq!(builder.push(event.as_bytes()), Push::Added);
    (publisher, builder.finish(&secret, [0; 32]))
}

#[test]
fn cached_and_evicted_keys_verify_alike() {
    let mut cache = BatchCache::default();
    for _ in 0..2 {
        for number in 0..300 {
            // There are more signers than the key cache holds.
            let (publisher, data) = lone(number);
            let mut opened = |data: &[u8]| {
                let checked = run::open(TOPIC, &[Some(data)], &mut cache).pop().unwrap();
                checked.unwrap().opened.map(|opened| opened.header.clone())
            };
            let header = opened(&data).unwrap();
            assert_eq!((header.signer, header.publisher), (publisher, publisher));
            assert_eq!(opened(&with_bad_signature(&data)), Err(Fault::BadSignature));
        }
    }
}

/// The result depends only on the bytes, so one check serves all spokes of a process.
#[test]
fn a_verified_signature_is_not_checked_again_until_it_is_evicted() {
    let mut cache = BatchCache::default();
    let (publisher, data) = lone(1);
    let other = with_bad_signature(&data);
    let open = |cache: &mut BatchCache, data: &[u8]| {
        let checked = run::open(TOPIC, &[Some(data)], cache).pop().unwrap();
        checked
            .unwrap()
            .opened
            .map(|opened| opened.header.publisher)
    };
    for _ in 0..2 {
        assert_eq!(open(&mut cache, &other), Err(Fault::BadSignature));
    }
    assert_eq!(open(&mut cache, &data), Ok(publisher));
    assert!(cache.is_verified(&hash(&data)) && !cache.is_verified(&hash(&other)));
    cache.mark_verified(hash(&other)); // a false entry, to show that the signature is not checked
    assert_eq!(open(&mut cache, &other), Ok(publisher));
    let mut wrong_topic = run::open("another", &[Some(&other)], &mut cache);
    let wrong_topic = wrong_topic.pop().unwrap().unwrap().opened;
    assert_eq!(wrong_topic, Err(Fault::WrongTopic));
    for number in 0..1_024_u64 {
        cache.mark_verified(hash(&number.to_be_bytes()));
    }
    evict_all(&mut cache);
    assert_eq!(open(&mut cache, &other), Err(Fault::BadSignature));
}

/// Receives so many batches twice that all earlier ones are evicted from the cache.
fn evict_all(cache: &mut BatchCache) {
    for number in 2..66 {
        let (_, data) = lone(number);
        run::open(TOPIC, &[Some(&data), Some(&data)], cache);
    }
}

/// A cached batch is not decoded again.
#[test]
fn a_batch_is_cached_from_its_second_receipt() {
    let mut cache = BatchCache::default();
    let (_, data) = lone(1);
    let open = |topic: &str, cache: &mut BatchCache| {
        let checked = run::open(topic, &[Some(&data)], cache).pop().unwrap();
        checked.unwrap().opened
    };
    let first = open(TOPIC, &mut cache).unwrap();
    assert_eq!(
        cache.usage(),
        (0, 0),
        "a batch is not cached on first receipt"
    );
    let second = open(TOPIC, &mut cache).unwrap();
    assert_eq!((cache.usage().0, &first), (1, &second));
    let third = open(TOPIC, &mut cache).unwrap();
    assert!(Arc::ptr_eq(&second, &third) && !Arc::ptr_eq(&first, &second));
    assert_eq!(open("another", &mut cache), Err(Fault::WrongTopic));
    evict_all(&mut cache);
    let restarted = open(TOPIC, &mut cache).unwrap();
    assert!(!Arc::ptr_eq(&second, &restarted));
    assert_eq!(restarted, second);
}

#[test]
fn a_cached_batch_vouches_for_its_predecessor() {
    let mut cache = BatchCache::default();
    let first = with_bad_signature(&chain(1)[0]);
    let mut builder = builder(2, LIMIT);
    builder.push(event(2, "1").as_bytes());
    let second = builder.finish(&secret(1), hash(&first));
    let open = |cache: &mut BatchCache, run: &[Option<&[u8]>]| {
        let checked = run::open(TOPIC, run, cache).remove(0).unwrap();
        checked.opened.map(|opened| opened.header.first)
    };
    for _ in 0..2 {
        assert_eq!(open(&mut cache, &[Some(&second)]), Ok(2));
    }
    assert_eq!(cache.usage().0, 1);
    assert_eq!(open(&mut cache, &[Some(&first)]), Err(Fault::BadSignature));
    assert_eq!(open(&mut cache, &[Some(&first), Some(&second)]), Ok(1));
}

#[test]
fn the_cache_is_bounded_in_number_and_in_bytes() {
    let mut cache = BatchCache::default();
    let detail = format!("\"{}\"", "x".repeat(60_000));
    let mut sizes = Vec::new();
    for seq in 1..200 {
        let mut builder = builder(seq, 65_000);
        assert_eq!(builder.push(event(seq, &detail).as_bytes()), Push::Added);
        let data = builder.finish(&secret(1), [0; 32]);
        run::open(TOPIC, &[Some(&data), Some(&data)], &mut cache);
        sizes.push(cache.usage());
    }
    assert!(sizes.iter().all(|(_, bytes)| *bytes <= 2 * 1024 * 1024));
    assert_eq!(*sizes.last().unwrap(), (34, 34 * sizes[0].1));
    for number in 0..200 {
        let (_, data) = lone(number);
        run::open(TOPIC, &[Some(&data), Some(&data)], &mut cache);
    }
    assert_eq!(cache.usage().0, 64);
}
