//! Directs Python's signal wake-ups to the socket that `drive` waits on.

use std::cell::Cell;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;

use crate::runtime::signal::wakeup_fd;

/// How long an answer of Python's holds: the longest that control-C can wait in the rare case that it no longer does.
pub const RENEW: Duration = Duration::from_secs(1);

thread_local! {
    /// Whether this thread may set the wake-up descriptor: only the main thread may, and only it gets signals.
    static MAIN: Cell<bool> = const { Cell::new(true) };
    /// When `listen` last asked.
    static LISTENED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes Python write its signals here, unless they go to somebody else, who is then in the caller's descriptor. That can
/// change (asyncio takes the place and gives it back as its handlers come and go), so it is asked again, but not before
/// RENEW has passed: Python makes two system calls for it. False: not asked now, so wait for RENEW at most.
pub fn listen(py: Python<'_>) -> PyResult<bool> {
    static SET: PyOnceLock<(Py<PyAny>, Py<PyDict>)> = PyOnceLock::new();
    let fresh = LISTENED.get().is_some_and(|asked| asked.elapsed() < RENEW);
    if !MAIN.get() || fresh {
        return Ok(!MAIN.get());
    }
    LISTENED.set(Some(Instant::now()));
    let fd = wakeup_fd()?;
    let (set, options) = SET.get_or_try_init(py, || {
        let set = py.import("signal")?.getattr("set_wakeup_fd")?.unbind();
        let options = PyDict::new(py);
        // A full socket has already woken us.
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
        Err(_) => MAIN.set(false),
    }
    Ok(true)
}

/// In a child that was just forked, by the thread that is its main one now: signals are no longer written to where the
/// parent reads them.
pub fn forked(py: Python<'_>) {
    MAIN.set(true);
    LISTENED.set(None);
    // It fails where the child's only thread is not the interpreter's main one: then Python has no handlers either.
    let _ = py
        .import("signal")
        .and_then(|signal| signal.call_method1("set_wakeup_fd", (-1,)));
}
