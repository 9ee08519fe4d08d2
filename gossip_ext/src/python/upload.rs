//! The Python function that makes compressed uploads (`wire/upload.rs`).

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::wire::upload;

/// Returns a message as a compressed upload, or the message itself if it has no such form.
#[pyfunction]
pub fn compress_upload(message: Bound<'_, PyBytes>) -> Bound<'_, PyBytes> {
    match upload::compress(message.as_bytes()) {
        Some(compressed) => PyBytes::new(message.py(), &compressed),
        None => message,
    }
}
