//! Waits on a file descriptor that Python owns. This file has the crate's only unsafe code.
#![expect(
    unsafe_code,
    reason = "tokio cannot know that the descriptor stays open: its owner is Python"
)]

use std::io;
use std::os::fd::AsRawFd;
pub use std::os::fd::RawFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A descriptor that the caller owns. Dropping this value does not close it.
#[derive(Debug)]
struct Borrowed(RawFd);

impl AsRawFd for Borrowed {
    fn as_raw_fd(&self) -> RawFd {
        self.0
    }
}

/// A descriptor that is watched for readability.
#[derive(Debug)]
pub struct Watch(AsyncFd<Borrowed>);

impl Watch {
    /// Starts watching a descriptor.
    pub fn new(fd: RawFd) -> io::Result<Self> {
        // SAFETY: the descriptor must stay open and refer to the same file while it is watched. The caller of `drive`
        // guarantees that for one call or, with `keep`, until `forget`. A caller that breaks this (by closing its
        // selector on another thread) gets a missed or spurious wake-up from epoll: nothing is read or written through
        // the descriptor.
        let watched = unsafe { AsyncFd::register_with_interest(Borrowed(fd), Interest::READABLE) };
        Ok(Self(watched?))
    }

    /// Returns the descriptor.
    pub fn fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Returns whether the descriptor is readable. tokio only sees edges, and remembers one until a poll here finds
    /// nothing.
    pub fn is_readable(&self) -> bool {
        let look = |_: &_| {
            let mut fds = [PollFd::new(&self.0, PollFlags::IN)];
            match poll(&mut fds, Some(&Timespec::default())) {
                Ok(0) => Err(io::ErrorKind::WouldBlock.into()),
                _ => Ok(()),
            }
        };
        self.0.try_io(Interest::READABLE, look).is_ok()
    }

    /// Waits until the descriptor is readable.
    pub async fn readable(&self) -> io::Result<()> {
        self.0.readable().await.map(|_| ())
    }
}
