//! The work on the bytes of a file: hashing and compressing its pieces, and sampling its content for a patch.

use std::cell::RefCell;

use ring::digest::{Context, SHA256};
use zstd::zstd_safe::{self, CCtx, DCtx, ErrorCode};

const HASH_BYTES: usize = 8;
const LEVEL: i32 = 3;

/// The average distance between two fingerprints, as a multiple of the shortest. It bounds their number for any input.
const GAP_FACTOR: usize = 8;

/// An arbitrary number for each value of a byte, for the rolling hash.
static GEAR: [u64; 256] = gear_table();

thread_local! {
    // Reused, so that a piece does not pay for setting up their tables.
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::default();
}

/// Returns the hash of each piece in turn. The first piece has the index `first`.
pub fn hash(first: u32, pieces: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut hashes = Vec::with_capacity(pieces.len() * HASH_BYTES);
    let mut index = first;
    for piece in pieces {
        let mut context = Context::new(&SHA256);
        context.update(&index.to_be_bytes());
        context.update(piece.as_ref());
        hashes.extend_from_slice(&context.finish().as_ref()[..HASH_BYTES]);
        index = index.wrapping_add(1);
    }
    hashes
}

/// Returns a piece as one Zstandard frame.
pub fn pack(piece: &[u8]) -> Result<Vec<u8>, ErrorCode> {
    let mut packed = Vec::with_capacity(zstd_safe::compress_bound(piece.len()));
    COMPRESSOR.with_borrow_mut(|context| context.compress(&mut packed, piece, LEVEL))?;
    Ok(packed)
}

/// Returns the content and the frame of each piece in `body`.
///
/// Returns `None` unless `body` consists of at most `max_count` frames, of which each holds at most `step` bytes and is
/// no longer than Zstandard makes it.
pub fn unpack(mut body: &[u8], step: usize, max_count: usize) -> Option<Vec<(Vec<u8>, &[u8])>> {
    let mut pieces = Vec::new();
    while !body.is_empty() && pieces.len() < max_count {
        let length = zstd_safe::find_frame_compressed_size(body).ok()?;
        if length > zstd_safe::compress_bound(step) {
            return None;
        }
        let (frame, rest) = body.split_at_checked(length)?;
        let mut piece = Vec::with_capacity(step);
        let written = DECOMPRESSOR.with_borrow_mut(|context| context.decompress(&mut piece, frame));
        written.ok()?;
        pieces.push((piece, frame));
        body = rest;
    }
    body.is_empty().then_some(pieces)
}

/// Returns hashes of 64 bytes each, at places that the content chooses: about one in `2^bits`.
pub fn fingerprints(data: &[u8], bits: u32) -> Vec<u64> {
    let threshold = u64::MAX >> bits;
    let shortest_gap = (1_usize << bits) / GAP_FACTOR;
    let mut found = Vec::new();
    let mut rolling = 0_u64;
    let mut earliest = u64::BITS as usize;
    for (place, &byte) in data.iter().enumerate() {
        rolling = (rolling << 1).wrapping_add(GEAR[usize::from(byte)]);
        if rolling <= threshold && place >= earliest {
            found.push(rolling);
            earliest = place + shortest_gap;
        }
    }
    found.dedup();
    found
}

/// Returns the first outputs of the generator SplitMix64.
const fn gear_table() -> [u64; 256] {
    let mut table = [0; 256];
    let mut index = 0;
    while index < table.len() {
        let mut value = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        table[index] = value ^ (value >> 31);
        index += 1;
    }
    table
}
