//! Compressed uploads: the form in which a spoke sends its hub a message that is mostly base64, as a file's pieces are.
//!
//! ```text
//! 1 mark (3)   2 the head's size   2 the tail's size   the head   the tail   the data in the Zstandard format
//! ```
//!
//! The message is the head, the data in base64, and the tail. So an upload is always one message, and all that it can
//! expand to is one run of base64 characters. See docs/decisions/0063.

use std::ops::Range;

use bytes::Bytes;
use data_encoding::BASE64_NOPAD;

use crate::wire::compress::{COMPRESSOR, DECOMPRESSOR};

/// The first byte of an upload, which begins no JSON text.
const MARK: u8 = 3;
const LEVEL: i32 = 3;

/// Base64 turns each group of three bytes into four characters. Whole groups have only one spelling.
const GROUP_BYTES: usize = 3;
const GROUP_CHARS: usize = 4;

/// The largest message in an upload: twice a piece of a file.
pub const MAX_BYTES: usize = 64 * 1024;

/// How many times larger than its upload a message may be. A piece of zeros reaches about 100.
pub const MAX_RATIO: usize = 128;

/// Returns whether a payload is in the form of an upload.
pub fn is_compressed(payload: &[u8]) -> bool {
    payload.first() == Some(&MARK)
}

/// Returns a message as an upload, or `None` if that is not smaller or a hub would refuse it.
pub fn compress(message: &[u8]) -> Option<Vec<u8>> {
    let run = longest_string(message)?;
    let head = &message[..run.start];
    let tail = &message[run.end..];
    let head_size = u16::try_from(head.len()).ok()?.to_be_bytes();
    let tail_size = u16::try_from(tail.len()).ok()?.to_be_bytes();

    let data = BASE64_NOPAD.decode(&message[run]).ok()?;
    let mut body = Vec::with_capacity(zstd::zstd_safe::compress_bound(data.len()));
    COMPRESSOR
        .with_borrow_mut(|context| context.compress(&mut body, &data, LEVEL))
        .ok()?;
    let upload = [&[MARK][..], &head_size, &tail_size, head, tail, &body].concat();
    is_allowed(upload.len(), message.len()).then_some(upload)
}

/// Returns the message in an upload, or `None` if the upload is invalid or the message is above `limit`.
///
/// All sizes are checked before anything is allocated. The decoder writes straight into a buffer of the stated size, and
/// needs no window.
pub fn decompress(upload: &[u8], limit: usize) -> Option<Bytes> {
    let rest = upload.strip_prefix(&[MARK])?;
    let (head_size, rest) = split_size(rest)?;
    let (tail_size, rest) = split_size(rest)?;
    let (head, rest) = rest.split_at_checked(head_size)?;
    let (tail, body) = rest.split_at_checked(tail_size)?;

    let data_size = stated_size(body)?;
    let run = head_size..head_size + data_size / GROUP_BYTES * GROUP_CHARS;
    let size = run.end + tail_size;
    if size > limit || !is_allowed(upload.len(), size) {
        return None;
    }

    let mut data = Vec::with_capacity(data_size);
    let written = DECOMPRESSOR.with_borrow_mut(|context| context.decompress(&mut data, body));
    if written != Ok(data_size) {
        return None;
    }
    let mut message = vec![0; size];
    message[..run.start].copy_from_slice(head);
    message[run.end..].copy_from_slice(tail);
    BASE64_NOPAD.encode_mut(&data, &mut message[run]);
    Some(message.into())
}

/// Returns whether an upload of one size may hold a message of the other.
fn is_allowed(upload: usize, message: usize) -> bool {
    upload < message && message <= MAX_BYTES && message <= upload * MAX_RATIO
}

/// Returns the longest text between two quotes, cut to whole groups of base64 without padding.
fn longest_string(message: &[u8]) -> Option<Range<usize>> {
    let quotes: Vec<usize> = memchr::memchr_iter(b'"', message).collect();
    let texts = quotes.windows(2).map(|pair| pair[0] + 1..pair[1]);
    let text = texts.max_by_key(Range::len)?;
    let unpadded = 1 + message[text.clone()].iter().rposition(|one| *one != b'=')?;
    Some(text.start..text.start + unpadded - unpadded % GROUP_CHARS)
}

fn split_size(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (size, rest) = bytes.split_first_chunk()?;
    Some((u16::from_be_bytes(*size).into(), rest))
}

/// Returns the size of the content that a Zstandard frame states, if an upload can have it.
fn stated_size(body: &[u8]) -> Option<usize> {
    let stated = zstd::zstd_safe::get_frame_content_size(body).ok()??;
    let size = usize::try_from(stated).ok()?;
    (size <= MAX_BYTES && size.is_multiple_of(GROUP_BYTES)).then_some(size)
}
