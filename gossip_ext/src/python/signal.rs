//! Directs Python's signal wake-ups to the socket that `drive` waits on.

use std::cell::Cell;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;

use crate::runtime::signal::wakeup_fd;

/// How often the wake-up descriptor is reinstalled. In the rare case that it was displaced, this is the longest delay
/// of Ctrl-C.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

thread_local! {
    /// Whether this thread may set the wake-up descriptor. Only the main thread may, and only it handles signals.
    static IS_MAIN_THREAD: Cell<bool> = const { Cell::new(true) };
    /// When the wake-up descriptor was last installed.
    static LAST_INSTALLED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Installs our wake-up descriptor unless another one is installed, which the descriptor passed to `drive` then covers.
///
/// asyncio installs and removes its own as handlers come and go, so the check is repeated, but at most once per
/// [`RECHECK_INTERVAL`], because Python makes two system calls for it. Returns false if the check was skipped; the
/// caller must then wait no longer than that interval.
pub fn install_wakeup_fd(py: Python<'_>) -> PyResult<bool> {
    static SET: PyOnceLock<(Py<PyAny>, Py<PyDict>)> = PyOnceLock::new();
    let fresh = LAST_INSTALLED
        .get()
        .is_some_and(|asked| asked.elapsed() < RECHECK_INTERVAL);
    if !IS_MAIN_THREAD.get() || fresh {
        return Ok(!IS_MAIN_THREAD.get());
    }
    LAST_INSTALLED.set(Some(Instant::now()));
    let fd = wakeup_fd()?;
    let (set, options) = SET.get_or_try_init(py, || {
        let set = py.import("signal")?.getattr("set_wakeup_fd")?.unbind();
        let options = PyDict::new(py);
        // A full socket is harmless: it has already woken the runtime.
        options.set_item("warn_on_full_buffer", false)?;
        PyResult::Ok((set, options.unbind()))
    })?;
    let set = |fd| set.bind(py).call((fd,), Some(options.bind(py)));
    match set(fd) {
        Ok(before) => {
            let before: i32 = before.extract()?;
            if before != -1 && before != fd {
                set(before)?;
            }
        }
        Err(_) => IS_MAIN_THREAD.set(false),
    }
    Ok(true)
}

/// Stops a forked child from writing its signals to the parent's socket. Call it on the child's only thread.
pub fn on_fork(py: Python<'_>) {
    IS_MAIN_THREAD.set(true);
    LAST_INSTALLED.set(None);
    // This fails if that thread is not the interpreter's main thread, and then Python has no handlers either.
    let _ = py
        .import("signal")
        .and_then(|signal| signal.call_method1("set_wakeup_fd", (-1,)));
}
