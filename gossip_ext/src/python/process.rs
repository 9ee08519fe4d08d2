//! Registers the hook that resets the extension in a forked child.

use pyo3::prelude::*;

use crate::python::signal;
use crate::runtime::process;

/// This process has just been forked.
#[pyfunction]
fn forked(py: Python<'_>) {
    process::on_fork();
    signal::forked(py);
}

/// To be told of forks.
pub fn listen(py: Python<'_>) -> PyResult<()> {
    let options = pyo3::types::PyDict::new(py);
    options.set_item("after_in_child", wrap_pyfunction!(forked, py)?)?;
    py.import("os")?
        .call_method("register_at_fork", (), Some(&options))?;
    Ok(())
}
