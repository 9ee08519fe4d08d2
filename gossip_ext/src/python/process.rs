//! Registers the hook that resets the extension in a forked child.

use pyo3::prelude::*;

use crate::python::signal;
use crate::runtime::process;

/// Resets the extension's state in a child that has just been forked.
#[pyfunction]
fn on_fork(py: Python<'_>) {
    process::on_fork();
    signal::on_fork(py);
}

/// Registers [`on_fork`] with `os.register_at_fork`.
pub fn register_fork_hook(py: Python<'_>) -> PyResult<()> {
    let options = pyo3::types::PyDict::new(py);
    options.set_item("after_in_child", wrap_pyfunction!(on_fork, py)?)?;
    py.import("os")?
        .call_method("register_at_fork", (), Some(&options))?;
    Ok(())
}
