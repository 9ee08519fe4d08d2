//! Python functions that work on many pieces of a file in one call, without the GIL.

use data_encoding::BASE64;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};

use crate::python::compress::value_error;
use crate::wire::pieces;

const MAX_FINGERPRINT_BITS: u32 = 24;

/// Decodes each text from base64, or gives `None` for one that is not in the canonical form.
#[pyfunction]
pub fn decode_pieces(py: Python<'_>, texts: Vec<PyBackedStr>) -> Vec<Option<Vec<u8>>> {
    let decode = |text: &PyBackedStr| BASE64.decode(text.as_bytes()).ok();
    py.detach(|| texts.iter().map(decode).collect())
}

/// Returns the joined hashes of consecutive pieces.
#[pyfunction]
pub fn hash_pieces(py: Python<'_>, first: u32, pieces: Vec<PyBackedBytes>) -> Vec<u8> {
    py.detach(|| pieces::hash(first, &pieces))
}

/// Compresses each piece.
#[pyfunction]
pub fn pack_pieces(py: Python<'_>, pieces: Vec<PyBackedBytes>) -> PyResult<Vec<Vec<u8>>> {
    let packed: Result<_, _> = py.detach(|| pieces.iter().map(|one| pieces::pack(one)).collect());
    packed.map_err(value_error)
}

/// Splits joined compressed pieces, and returns the content and the compressed form of each.
#[pyfunction]
pub fn unpack_pieces<'a>(
    py: Python<'_>,
    body: &'a [u8],
    step: u32,
    max_count: usize,
) -> Option<Vec<(Vec<u8>, &'a [u8])>> {
    py.detach(|| pieces::unpack(body, step as usize, max_count))
}

/// Samples content independently of its place.
#[pyfunction]
pub fn fingerprints(py: Python<'_>, data: &[u8], bits: u32) -> PyResult<Vec<u64>> {
    if bits > MAX_FINGERPRINT_BITS {
        let message = format!("bits must be at most {MAX_FINGERPRINT_BITS}, not {bits}");
        return Err(PyValueError::new_err(message));
    }
    Ok(py.detach(|| pieces::fingerprints(data, bits)))
}
