//! The error type of this crate. `python/error.rs` converts it to Python exceptions.

/// An error that this crate reports to its Python caller.
#[derive(Debug)]
pub enum Error {
    /// An argument is invalid.
    Value(String),
    /// The local address cannot be bound.
    Bind(String),
    /// The local address cannot be bound, because another socket has its port.
    PortInUse(String),
    /// A datagram exceeds the size limit of the connection's path.
    Datagram {
        /// The payload's size in bytes.
        size: usize,
        /// The path's current limit in bytes; 0 if the peer accepts no datagrams.
        limit: usize,
    },
    /// The endpoint or swarm was used after it was closed.
    Closed,
    /// The object was used in a forked child of the process that created it.
    Forked,
    /// `drive` is running on another thread.
    Busy,
    /// The endpoint was bound without gossip.
    NoGossip,
    /// The endpoint was bound without relays.
    NoRelays,
    /// A system call other than binding an address failed.
    Os(std::io::Error),
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Creates the error that becomes a `ValueError` with this text.
    pub fn value(text: impl std::fmt::Display) -> Self {
        Self::Value(text.to_string())
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::Os(error)
    }
}
