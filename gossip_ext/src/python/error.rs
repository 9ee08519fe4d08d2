//! Converts this crate's errors to Python exceptions, some of which are defined in `broker.errors`.

use pyo3::exceptions::{PyOSError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::runtime::error::Error;

pyo3::import_exception!(broker.errors, BindError);
pyo3::import_exception!(broker.errors, Closed);
pyo3::import_exception!(broker.errors, EventTooLarge);

impl From<Error> for PyErr {
    fn from(error: Error) -> Self {
        match error {
            Error::Value(text) => PyValueError::new_err(text),
            Error::Bind(text) => BindError::new_err(text),
            Error::PortInUse(text) => {
                let cause = std::io::Error::from(rustix::io::Errno::ADDRINUSE);
                let error = BindError::new_err(text);
                Python::attach(|py| error.set_cause(py, Some(Error::Os(cause).into())));
                error
            }
            Error::Datagram { size, limit } => too_large(size, limit),
            Error::Closed => Closed::new_err("the endpoint is closed"),
            Error::Forked => Closed::new_err(
                "this object belongs to the parent process and cannot be used in a forked child: connect again in the child",
            ),
            Error::Busy => PyRuntimeError::new_err("drive() is already running on another thread"),
            Error::NoGossip => PyRuntimeError::new_err(
                "this endpoint does not gossip: bind it with gossip_message_bytes",
            ),
            Error::NoRelays => {
                PyRuntimeError::new_err("this endpoint has no relays: bind it with relay_urls")
            }
            Error::Os(error) => PyOSError::new_err((error.raw_os_error(), error.to_string())),
        }
    }
}

/// Creates an `EventTooLarge` exception. It takes keyword-only arguments, which `new_err` cannot pass.
fn too_large(size: usize, limit: usize) -> PyErr {
    Python::attach(|py| {
        let text = format!(
            "a datagram of {size} bytes is above the path's limit of {limit}: send it on the stream instead"
        );
        let build = || -> PyResult<Bound<'_, PyAny>> {
            let fields = PyDict::new(py);
            fields.set_item("size", size)?;
            fields.set_item("limit", limit)?;
            py.get_type::<EventTooLarge>().call((text,), Some(&fields))
        };
        build().map_or_else(|error| error, PyErr::from_value)
    })
}
