//! The bytes that a peer may send on a connection ahead of this side's reading.

use std::sync::{Arc, Mutex};

use iroh::endpoint::Connection;

use crate::runtime::lock;

/// The current size of one connection's receive window, which QUIC does not reveal. Clones share it.
#[derive(Debug, Clone)]
pub struct ReceiveWindow(Arc<Mutex<u32>>);

impl ReceiveWindow {
    /// Records the size with which a connection was configured.
    pub fn new(bytes: u32) -> Self {
        Self(Arc::new(Mutex::new(bytes)))
    }

    /// Changes the size. The peer keeps what it has been granted, so a window shrinks only as data arrives.
    pub fn resize(&self, connection: &Connection, bytes: u32) {
        let mut size = lock(&self.0);
        *size = bytes;
        connection.set_receive_window(bytes.into());
    }

    /// Makes QUIC announce the window now, which it does whenever the window grows. iroh has no function for
    /// a ping, but every peer acknowledges this packet.
    pub fn announce(&self, connection: &Connection) {
        let size = lock(&self.0);
        connection.set_receive_window((*size - 1).into());
        connection.set_receive_window((*size).into());
    }
}
