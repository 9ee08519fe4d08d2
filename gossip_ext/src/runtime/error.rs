//! The error type of this crate. `python/error.rs` converts it to Python exceptions.

/// Whatever this crate reports to its caller in Python.
#[derive(Debug)]
pub enum Error {
    /// An argument that cannot be right.
    Value(String),
    /// The local address cannot be bound.
    Bind(String),
    /// A datagram above the path's limit (0: the peer takes none).
    Datagram {
        /// Of the payload.
        size: usize,
        /// Of the path, now.
        limit: usize,
    },
    /// Used after close.
    Closed,
    /// Used by a forked child of the process that made it.
    Forked,
    /// `drive` is running on another thread.
    Busy,
    /// Bound without gossip.
    NoGossip,
    /// Bound without relays.
    NoRelays,
    /// The operating system refused something that is not an address.
    Os(std::io::Error),
}

/// Results of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// A `ValueError` with this text.
    pub fn value(text: impl std::fmt::Display) -> Self {
        Self::Value(text.to_string())
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::Os(error)
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(error: rustix::io::Errno) -> Self {
        Self::Os(error.into())
    }
}
