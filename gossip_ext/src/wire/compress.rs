//! Compresses a signed batch or chunk into one gossip message, which members forward as it is.
//!
//! ```text
//! 1 version (1)   1 kind (3)   4 the size of the batch or chunk   the same in the Zstandard format
//! ```
//!
//! The signature is inside, so the repair cache holds ordinary batches.

use std::cell::RefCell;

use bytes::Bytes;
use zstd::zstd_safe::{CCtx, DCtx};

use crate::wire::batch::VERSION;
use crate::wire::verify::Fault;

const KIND: u8 = 3;
const HEADER_BYTES: usize = 2 + 4;
const LEVEL: i32 = 3;
/// Smaller messages are mostly keys, hashes and a signature, which do not shrink.
const MIN_BYTES: usize = 512;

thread_local! {
    // A context takes some hundred kB, so all swarms and streams share one.
    pub static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::default();
    pub static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::default();
}

/// Returns the compressed form of a message, or `None` if that is not smaller.
pub fn compress(message: &[u8]) -> Option<Bytes> {
    let size = u32::try_from(message.len()).ok()?;
    if message.len() < MIN_BYTES {
        return None;
    }
    let mut body = Vec::with_capacity(zstd::zstd_safe::compress_bound(message.len()));
    let written = COMPRESSOR.with_borrow_mut(|context| context.compress(&mut body, message, LEVEL));
    (HEADER_BYTES + written.ok()? < message.len()).then(|| {
        [&[VERSION, KIND], &size.to_be_bytes()[..], &body]
            .concat()
            .into()
    })
}

/// Returns whether a message is in the compressed form.
pub fn is_compressed(message: &[u8]) -> bool {
    message.starts_with(&[VERSION, KIND])
}

/// Returns the batch or chunk in a gossip message, which is the message itself unless it is compressed.
///
/// It allocates at most `limit` bytes: the decoder writes straight into a buffer of the stated size, and needs no window.
pub fn decompress(message: &Bytes, limit: usize) -> Result<Bytes, Fault> {
    let Some(rest) = message.strip_prefix(&[VERSION, KIND]) else {
        return Ok(message.clone());
    };
    let (size, body) = rest.split_first_chunk().ok_or(Fault::BadCompression)?;
    let size = u32::from_be_bytes(*size) as usize;
    if size > limit {
        return Err(Fault::BadCompression);
    }
    let mut out = Vec::with_capacity(size);
    match DECOMPRESSOR.with_borrow_mut(|context| context.decompress(&mut out, body)) {
        Ok(written) if written == size => Ok(out.into()),
        _ => Err(Fault::BadCompression),
    }
}
