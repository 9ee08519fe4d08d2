//! The pipe that wakes an event loop. Its owner calls `fill` and `empty` in turn.

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsRawFd, RawFd};

/// The number by which Python's selectors know a pipe.
pub type Fileno = RawFd;

/// A pipe that holds one byte or none.
#[derive(Debug)]
pub struct WakePipe {
    reader: PipeReader,
    writer: PipeWriter,
}

impl WakePipe {
    /// Creates an empty pipe.
    pub fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&reader, true)?;
        Ok(Self { reader, writer })
    }

    /// Makes the pipe readable.
    pub fn fill(&self) {
        // The write neither blocks nor fails: the pipe is empty, and its reader is open.
        let _ = rustix::io::write(&self.writer, &[0]);
    }

    /// Takes the byte out.
    pub fn empty(&self) {
        // The read fails only when the pipe is already empty.
        let _ = rustix::io::read(&self.reader, &mut [0u8; 1]);
    }

    /// Returns the reading end.
    pub fn fileno(&self) -> Fileno {
        self.reader.as_raw_fd()
    }
}
