//! The frame format: a 4-byte big-endian length N, followed by N bytes of payload.

use bytes::{Buf, Bytes, BytesMut};

/// The size of a frame's length prefix in bytes.
pub const HEADER_BYTES: usize = 4;

/// A violation of the frame format by the peer. It ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The length is zero. The shortest valid message is `{}`.
    Empty,
    /// The length in the header exceeds the limit.
    TooLarge {
        /// The length that the header announced.
        size: u32,
        /// The largest accepted length.
        limit: usize,
    },
}

/// Splits a byte stream into payloads. Its memory grows with the bytes that have arrived, never with the length that a
/// header announces.
#[derive(Debug)]
pub struct Decoder {
    buffer: BytesMut,
    limit: usize,
}

impl Decoder {
    /// Creates a decoder that accepts payloads of at most `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            limit,
        }
    }

    /// Changes the payload limit. It also applies to a frame that has partly arrived.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Adds received bytes.
    pub fn feed(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    /// Returns the next complete payload, or `None` if more bytes are needed. After an error, the decoder must not be
    /// used.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, Fault> {
        let Some(size) = self.announced_length() else {
            if self.buffer.is_empty() {
                // An idle connection must not keep the buffer of its last burst.
                self.buffer = BytesMut::new();
            }
            return Ok(None);
        };
        if size == 0 {
            return Err(Fault::Empty);
        }
        // u32 fits usize on every target that iroh builds for.
        let length = size as usize;
        if length > self.limit {
            return Err(Fault::TooLarge {
                size,
                limit: self.limit,
            });
        }
        if self.buffer.len() - HEADER_BYTES < length {
            return Ok(None);
        }
        self.buffer.advance(HEADER_BYTES);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }

    /// Returns the length that the incomplete frame announces, once its whole header has arrived.
    pub fn announced_length(&self) -> Option<u32> {
        self.buffer
            .first_chunk::<HEADER_BYTES>()
            .map(|header| u32::from_be_bytes(*header))
    }

    /// Returns how many bytes of the incomplete frame have arrived, including its header; 0 at a frame boundary.
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }
}

/// Appends one frame.
pub fn encode(out: &mut BytesMut, payload: &[u8]) {
    // Callers have checked the payload against max_frame_bytes, which is far below u32::MAX.
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes());
    out.extend_from_slice(payload);
}

/// Returns the bytes and the number of whole encoded frames up to the first boundary at or after `at_least`.
pub fn boundary(frames: &[u8], at_least: usize) -> (usize, usize) {
    let (mut end, mut count) = (0, 0);
    while end < at_least
        && let Some(header) = frames[end..].first_chunk()
    {
        end += HEADER_BYTES + u32::from_be_bytes(*header) as usize;
        count += 1;
    }
    (end, count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(decoder: &mut Decoder) -> Result<Vec<Bytes>, Fault> {
        let mut out = Vec::new();
        while let Some(frame) = decoder.next_frame()? {
            out.push(frame);
        }
        Ok(out)
    }

    #[test]
    fn every_split_gives_the_same_frames() {
        let payloads: [&[u8]; 4] = [b"{}", b"x", &[7; 300], b"last"];
        let mut wire = BytesMut::new();
        for payload in payloads {
            encode(&mut wire, payload);
        }
        for step in 1..=wire.len() {
            let mut decoder = Decoder::new(300);
            let mut seen = Vec::new();
            for part in wire.chunks(step) {
                decoder.feed(part);
                seen.extend(all(&mut decoder).unwrap());
            }
            assert_eq!(seen, payloads, "step {step}");
            assert_eq!(decoder.buffered(), 0);
        }
    }

    #[test]
    fn zero_is_a_fault_and_the_frames_before_it_are_not_lost() {
        let mut decoder = Decoder::new(10);
        decoder.feed(&[0, 0, 0, 1, b'a', 0, 0, 0, 0]);
        assert_eq!(decoder.next_frame().unwrap().unwrap(), "a");
        assert_eq!(decoder.next_frame(), Err(Fault::Empty));
    }

    #[test]
    fn a_length_above_the_limit_is_refused_by_its_header() {
        let mut decoder = Decoder::new(10);
        decoder.feed(&[0xff; 3]);
        assert_eq!(decoder.next_frame(), Ok(None));
        decoder.feed(&[0xff]);
        assert_eq!(
            decoder.next_frame(),
            Err(Fault::TooLarge {
                size: u32::MAX,
                limit: 10
            })
        );
    }

    #[test]
    fn a_frame_of_exactly_the_limit_is_accepted() {
        let mut decoder = Decoder::new(10);
        decoder.feed(&[0, 0, 0, 10]);
        decoder.feed(&[1; 10]);
        assert_eq!(decoder.next_frame().unwrap().unwrap().len(), 10);
    }

    #[test]
    fn an_incomplete_frame_buffers_only_the_received_bytes() {
        let mut decoder = Decoder::new(1 << 20);
        decoder.feed(&[0, 15, 0, 0, 1, 2]);
        assert_eq!(decoder.next_frame(), Ok(None));
        assert_eq!(
            (decoder.buffered(), decoder.announced_length()),
            (6, Some(983_040))
        );
        assert!(decoder.buffer.capacity() < 1024);
    }
}
