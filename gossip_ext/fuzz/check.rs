//! The properties of the frame decoder that must hold for any input. The fuzzer (`frames.rs`) and `tests/pure`, which
//! replays the corpus, both include this file and must provide `crate::wire::frame`.
//!
//! An input is a byte for the limit, a count of cuts, a byte for each cut, and then the stream. `tests/fuzz` uses the
//! same layout for the reader in Python, so one corpus serves both.

use crate::wire::frame::{Decoder, Fault, HEADER_BYTES};

/// The result of decoding a stream: its frames, and either the fault that ended it or the bytes of an incomplete frame.
#[derive(Debug, PartialEq)]
struct Read {
    frames: Vec<Vec<u8>>,
    fault: Option<Fault>,
    held: usize,
}

/// Panics unless the decoder agrees with the reference implementation, however the stream is split into chunks.
pub fn frames(data: &[u8]) {
    let (limit, cuts, stream) = layout(data);
    let expected = reference_decode(stream, limit);
    assert_eq!(in_chunks(stream, &[], limit), expected);
    assert_eq!(in_chunks(stream, &cuts, limit), expected);
    let everywhere: Vec<usize> = (0..stream.len()).collect();
    assert_eq!(in_chunks(stream, &everywhere, limit), expected);
}

/// Splits an input into the limit, the cuts and the stream. Missing bytes count as zero.
fn layout(data: &[u8]) -> (usize, Vec<usize>, &[u8]) {
    let byte = |at: usize| usize::from(data.get(at).copied().unwrap_or(0));
    let (limit, count) = (1 + byte(0) % 64, byte(1) % 16);
    let stream = data.get(2 + count..).unwrap_or(&[]);
    let mut cuts: Vec<usize> = (2..2 + count)
        .map(|at| byte(at).min(stream.len()))
        .collect();
    cuts.sort_unstable();
    (limit, cuts, stream)
}

fn in_chunks(stream: &[u8], cuts: &[usize], limit: usize) -> Read {
    let mut decoder = Decoder::new(limit);
    let mut frames = Vec::new();
    let (mut start, mut fed) = (0, 0);
    for end in cuts.iter().copied().chain([stream.len()]) {
        decoder.feed(&stream[start..end]);
        fed += end - start;
        start = end;
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => {
                    assert!((1..=limit).contains(&frame.len()));
                    frames.push(frame.to_vec());
                }
                Ok(None) => break,
                Err(fault) => {
                    return Read {
                        frames,
                        fault: Some(fault),
                        held: 0,
                    };
                }
            }
        }
        let taken: usize = frames.iter().map(|frame| HEADER_BYTES + frame.len()).sum();
        assert_eq!(
            decoder.buffered(),
            fed - taken,
            "the decoder buffers exactly the unconsumed bytes"
        );
        assert!(decoder.buffered() < HEADER_BYTES + limit);
        assert_eq!(
            decoder.announced_length().is_some(),
            decoder.buffered() >= HEADER_BYTES
        );
    }
    Read {
        frames,
        fault: None,
        held: decoder.buffered(),
    }
}

/// Decodes a whole stream with an independent reference implementation.
fn reference_decode(mut stream: &[u8], limit: usize) -> Read {
    let mut frames = Vec::new();
    loop {
        let whole = |fault| Read {
            frames: Vec::new(),
            fault,
            held: 0,
        };
        let Some((header, rest)) = stream.split_first_chunk::<HEADER_BYTES>() else {
            return Read {
                frames,
                held: stream.len(),
                ..whole(None)
            };
        };
        let size = u32::from_be_bytes(*header);
        let length = size as usize;
        if size == 0 {
            return Read {
                frames,
                ..whole(Some(Fault::Empty))
            };
        }
        if length > limit {
            return Read {
                frames,
                ..whole(Some(Fault::TooLarge { size, limit }))
            };
        }
        if rest.len() < length {
            return Read {
                frames,
                held: stream.len(),
                ..whole(None)
            };
        }
        frames.push(rest[..length].to_vec());
        stream = &rest[length..];
    }
}
