//! Wakes `drive` when a signal arrives, so that Python can run its handler. This needs a wake-up descriptor: tokio
//! swallows epoll's EINTR, and asyncio installs such a descriptor only while it has signal handlers of its own.

use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream as StdStream;
use std::sync::OnceLock;

use tokio::net::UnixStream;

use crate::runtime::error::{Error, Result};
use crate::runtime::process::PerProcess;

/// The size of the buffer that empties the wake-up socket. It exceeds the number of distinct signals.
const READ_BUFFER_BYTES: usize = 128;

struct Wakeup {
    /// The end to which Python's C-level handler writes a byte for each signal.
    writer: StdStream,
    reader: UnixStream,
}

static WAKEUP: PerProcess<OnceLock<std::result::Result<Wakeup, String>>> =
    PerProcess::new(OnceLock::new);

/// Returns the socket pair, creating it on first use. Call it inside the runtime.
fn wakeup() -> Result<&'static Wakeup> {
    let made = WAKEUP.get_or_init(|| {
        let make = || -> std::io::Result<Wakeup> {
            let (writer, reader) = StdStream::pair()?;
            writer.set_nonblocking(true)?;
            reader.set_nonblocking(true)?;
            let reader = UnixStream::from_std(reader)?;
            Ok(Wakeup { writer, reader })
        };
        make().map_err(|error| error.to_string())
    });
    made.as_ref()
        .map_err(|text| Error::Os(std::io::Error::other(text.clone())))
}

/// Returns the descriptor to pass to Python's `signal.set_wakeup_fd`. Call it inside the runtime.
pub fn wakeup_fd() -> Result<RawFd> {
    Ok(wakeup()?.writer.as_raw_fd())
}

/// Waits until a signal has arrived.
pub async fn wait_for_signal() -> Result<()> {
    let reader = &wakeup()?.reader;
    reader.readable().await?;
    // An error means that the socket is empty, which is the purpose of this read.
    let _ = reader.try_read(&mut [0; READ_BUFFER_BYTES]);
    Ok(())
}
