//! Bundles: consecutive frames of a stream, compressed into the payload of one frame.
//!
//! The payload has the format of `compress.rs`, whose first byte begins no JSON text. Its content is whole frames with
//! their headers.

use bytes::{Bytes, BytesMut};

use crate::wire::compress::{compress, decompress, is_compressed};
use crate::wire::frame::{self, Decoder, HEADER_BYTES};

/// The bytes of frames from which a bundle is closed. A call cannot overtake a bundle that is being sent.
pub const BUNDLE_BYTES: usize = 16 * 1024;

/// Fewer bytes would save hardly a packet.
const MIN_BYTES: usize = 2 * 1024;

/// The most bytes that a bundle may hold, and so that its receiver allocates.
pub const MAX_BYTES: usize = 4 * 1024 * 1024;

/// Returns encoded frames as one encoded bundle, or `None` if that is not worthwhile.
pub fn pack(frames: &[u8]) -> Option<Bytes> {
    let worthwhile = (MIN_BYTES..=MAX_BYTES).contains(&frames.len());
    let payload = worthwhile.then(|| compress(frames))??;
    let mut bundle = BytesMut::with_capacity(HEADER_BYTES + payload.len());
    frame::encode(&mut bundle, &payload);
    (bundle.len() < frames.len()).then(|| bundle.freeze())
}

/// Appends the payloads in a bundle to `out`, or the payload itself if it is no bundle. Returns their size, or `None`
/// if the bundle is invalid or holds a payload above `limit`.
pub fn unpack(payload: Bytes, limit: usize, out: &mut Vec<Bytes>) -> Option<usize> {
    if !is_compressed(&payload) {
        let size = payload.len();
        out.push(payload);
        return Some(size);
    }
    let (content, mut decoder) = (decompress(&payload, MAX_BYTES).ok()?, Decoder::new(limit));
    decoder.feed(&content);
    while let Some(inner) = decoder.next_frame().ok()? {
        out.push(inner);
    }
    (decoder.buffered() == 0).then_some(content.len())
}
