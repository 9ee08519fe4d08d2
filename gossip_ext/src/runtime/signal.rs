//! Signals while `drive` waits. Python's handlers run in Python, so `drive` must return when one arrives; but epoll's EINTR
//! stays inside tokio, and asyncio gives Python a descriptor to write to only while it has signal handlers of its own.

use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream as StdStream;
use std::sync::OnceLock;

use tokio::net::UnixStream;

use crate::runtime::error::{Error, Result};
use crate::runtime::process::PerProcess;

/// More than there are signals: what one wait may leave unread.
const UNREAD: usize = 128;

struct Wakeup {
    /// Where Python's C handler writes a byte for each signal.
    python: StdStream,
    ours: UnixStream,
}

static WAKEUP: PerProcess<OnceLock<std::result::Result<Wakeup, String>>> =
    PerProcess::new(OnceLock::new);

/// The pair of sockets. Inside the runtime only.
fn wakeup() -> Result<&'static Wakeup> {
    let made = WAKEUP.get_or_init(|| {
        let make = || -> std::io::Result<Wakeup> {
            let (python, ours) = StdStream::pair()?;
            python.set_nonblocking(true)?;
            ours.set_nonblocking(true)?;
            let ours = UnixStream::from_std(ours)?;
            Ok(Wakeup { python, ours })
        };
        make().map_err(|error| error.to_string())
    });
    made.as_ref()
        .map_err(|text| Error::Os(std::io::Error::other(text.clone())))
}

/// Returns the descriptor to pass to Python's `signal.set_wakeup_fd`. Call it inside the runtime.
pub fn wakeup_fd() -> Result<RawFd> {
    Ok(wakeup()?.python.as_raw_fd())
}

/// Returns when a signal has arrived.
pub async fn arrived() -> Result<()> {
    let ours = &wakeup()?.ours;
    ours.readable().await?;
    // An error means that there is nothing to read, which is what this is for.
    let _ = ours.try_read(&mut [0; UNREAD]);
    Ok(())
}
