//! Tracks who runs the process's runtime: a dedicated thread, or the event loop through `drive`.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::runtime::error::{Error, Result};
use crate::runtime::process::PerProcess;

#[derive(Default)]
struct State {
    /// Whether a `drive` call is in progress.
    driving: AtomicBool,
    /// Whether this process runs the runtime only through `drive`.
    driven: AtomicBool,
    /// Whether a dedicated thread runs it.
    threaded: AtomicBool,
}

static STATE: PerProcess<State> = PerProcess::new(State::default);

/// Records that a dedicated thread runs the runtime from now on.
pub fn set_threaded() {
    STATE.threaded.store(true, Ordering::SeqCst);
    STATE.driven.store(false, Ordering::SeqCst);
}

/// Marks the start of a `drive` call. Fails if another thread is inside one.
pub fn begin_drive() -> Result<()> {
    if STATE.driving.swap(true, Ordering::SeqCst) {
        return Err(Error::Busy);
    }
    STATE
        .driven
        .store(!STATE.threaded.load(Ordering::Relaxed), Ordering::SeqCst);
    Ok(())
}

/// Marks the end of a `drive` call.
pub fn end_drive() {
    STATE.driving.store(false, Ordering::SeqCst);
}

/// Returns false between two `drive` calls, when the runtime does not run. The next call first wakes the writers that
/// were listed meanwhile. Both sides use sequentially consistent ordering: either a sender sees that `drive` is running,
/// or `drive` sees the sender's writer.
pub fn is_running() -> bool {
    !STATE.driven.load(Ordering::SeqCst) || STATE.driving.load(Ordering::SeqCst)
}
