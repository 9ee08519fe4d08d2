//! Waits on a file descriptor that Python owns. This file has the crate's only unsafe code.
#![expect(
    unsafe_code,
    reason = "tokio cannot know that the descriptor stays open: its owner is Python"
)]

use std::io;
use std::os::fd::{AsRawFd, RawFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A descriptor that the caller owns. Dropping this value does not close it.
#[derive(Debug)]
pub struct Borrowed(RawFd);

impl AsRawFd for Borrowed {
    fn as_raw_fd(&self) -> RawFd {
        self.0
    }
}

/// A descriptor that is watched for readability.
pub type Watch = AsyncFd<Borrowed>;

/// Watches a descriptor for readability.
pub fn watch(fd: RawFd) -> io::Result<Watch> {
    // SAFETY: the descriptor must stay open and refer to the same file while it is watched. The caller of `drive`
    // guarantees that for one call or, with `keep`, until `forget`. A caller that breaks this (by closing its selector
    // on another thread) gets a missed or spurious wake-up from epoll: nothing is read or written through the
    // descriptor.
    let watched = unsafe { AsyncFd::register_with_interest(Borrowed(fd), Interest::READABLE) };
    watched.map_err(io::Error::from)
}
