//! Python functions for Zstandard, which make and apply patches.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use zstd::zstd_safe::{self, CCtx, CParameter, DCtx, ErrorCode};

/// A patch is made once for a whole fleet, so it gets more effort than the default level.
const PATCH_LEVEL: i32 = 9;
/// The largest window on all platforms. Zstandard reduces it to the size of the input.
const PATCH_WINDOW_LOG: u32 = 30;

/// Compresses data, as a patch if there is a base.
#[pyfunction]
#[pyo3(signature = (data, base=b"".as_slice(), level=None))]
pub fn compress(py: Python<'_>, data: &[u8], base: &[u8], level: Option<i32>) -> PyResult<Vec<u8>> {
    py.detach(|| {
        let mut context = CCtx::create();
        if !base.is_empty() {
            context.set_parameter(CParameter::CompressionLevel(PATCH_LEVEL))?;
            context.set_parameter(CParameter::WindowLog(PATCH_WINDOW_LOG))?;
            context.set_parameter(CParameter::EnableLongDistanceMatching(true))?;
            context.ref_prefix(base)?;
        }
        if let Some(level) = level {
            context.set_parameter(CParameter::CompressionLevel(level))?;
        }
        let mut out = Vec::with_capacity(zstd_safe::compress_bound(data.len()));
        context.compress2(&mut out, data).map(|_| out)
    })
    .map_err(value_error)
}

/// Reverses `compress`. The decoder writes straight into a buffer of `limit` bytes, and needs no window.
#[pyfunction]
#[pyo3(signature = (data, limit, base=b"".as_slice()))]
pub fn decompress(py: Python<'_>, data: &[u8], limit: u32, base: &[u8]) -> PyResult<Vec<u8>> {
    py.detach(|| {
        let mut context = DCtx::create();
        context.ref_prefix(base)?;
        let mut out = Vec::with_capacity(limit as usize);
        context.decompress(&mut out, data).map(|_| out)
    })
    .map_err(value_error)
}

/// Converts an error of Zstandard.
pub fn value_error(code: ErrorCode) -> PyErr {
    PyValueError::new_err(format!("zstd: {}", zstd_safe::get_error_name(code)))
}
