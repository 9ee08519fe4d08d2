//! The functions with which Python runs and inspects the tokio runtime, and the hook that resets it after a fork.

use std::collections::HashMap;
use std::time::Duration;

use pyo3::prelude::*;
use tokio::runtime::Runtime;

use crate::python::signal;
use crate::runtime::error::{Error, Result};
use crate::runtime::fd::RawFd;
use crate::runtime::{executor, mode, panics, process, writers};

/// Returns tokio's statistics for the runtime, which all endpoints share.
#[pyfunction]
pub fn runtime_stats() -> Result<HashMap<&'static str, f64>> {
    executor::runtime_stats()
}

/// Runs the runtime on a dedicated thread.
#[pyfunction]
pub fn start_thread() -> Result<()> {
    executor::start_thread()
}

/// Lets the next messages share one wake-up of the network thread. Returns whether the caller must end the batch.
#[pyfunction]
pub fn begin_batch() -> bool {
    writers::begin_batch()
}

/// Sends the messages that were queued since `begin_batch`.
#[pyfunction]
pub fn end_batch() {
    writers::end_batch();
}

/// Stops watching a descriptor that `drive` was asked to keep.
#[pyfunction]
pub fn forget(fd: RawFd) {
    executor::forget(fd);
}

/// Calls a function that calls `drive` many times, and protects all those calls against panics at the cost of one.
#[pyfunction]
pub fn run_driving<'py>(function: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    panics::without_poisoning(|| function.call0())
}

/// Runs the runtime on this thread until Python has something to do.
#[pyfunction]
#[pyo3(signature = (fd, timeout, keep=false))]
pub fn drive(py: Python<'_>, fd: RawFd, timeout: Option<f64>, keep: bool) -> PyResult<bool> {
    let timeout = timeout.map(parse_timeout).transpose()?;
    let runtime = executor::runtime()?;
    mode::begin_drive()?;
    let result = drive_once(py, runtime, fd, timeout, keep);
    mode::end_drive();
    result
}

fn drive_once(
    py: Python<'_>,
    runtime: &Runtime,
    fd: RawFd,
    mut timeout: Option<Duration>,
    keep: bool,
) -> PyResult<bool> {
    if timeout != Some(Duration::ZERO) {
        let wakes_on_signals = {
            let _inside = runtime.enter();
            signal::install_wakeup_fd(py)?
        };
        // A signal that arrived before the descriptor was installed would not end the wait.
        py.check_signals()?;
        if !wakes_on_signals {
            timeout = Some(timeout.map_or(signal::RECHECK_INTERVAL, |limit| {
                limit.min(signal::RECHECK_INTERVAL)
            }));
        }
    }
    let readable = py.detach(|| executor::run(runtime, executor::run_turn(fd, timeout, keep)))?;
    py.check_signals()?;
    Ok(readable)
}

/// Converts a timeout to a duration. asyncio may pass a negative one for an overdue timer. (`f64::max` is avoided
/// because it would turn NaN into 0.)
fn parse_timeout(seconds: f64) -> Result<Duration> {
    if seconds <= 0.0 {
        return Ok(Duration::ZERO);
    }
    Duration::try_from_secs_f64(seconds).map_err(Error::value)
}

/// Resets the extension's state in a child that has just been forked.
#[pyfunction]
fn on_fork(py: Python<'_>) {
    process::on_fork();
    signal::on_fork(py);
}

/// Registers [`on_fork`] with `os.register_at_fork`, on systems that can fork.
pub fn register_fork_hook(py: Python<'_>) -> PyResult<()> {
    let Some(register) = py.import("os")?.getattr_opt("register_at_fork")? else {
        return Ok(());
    };
    let options = pyo3::types::PyDict::new(py);
    options.set_item("after_in_child", wrap_pyfunction!(on_fork, py)?)?;
    register.call((), Some(&options))?;
    Ok(())
}
