//! Python functions for Ed25519 keys, NodeIds and signatures.

use iroh::{SecretKey, Signature};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::net::keys::{self, public};
use crate::runtime::error::Result;

/// Returns whether the text is 64 hex digits that encode a public key. About half of all such strings do not.
#[pyfunction]
pub fn is_node_id(text: &str) -> bool {
    public(text).is_ok()
}

/// Generates a new secret key.
#[pyfunction]
pub fn generate_secret(py: Python<'_>) -> Bound<'_, PyBytes> {
    PyBytes::new(py, &SecretKey::generate().to_bytes())
}

/// Returns the NodeId that belongs to a secret key.
#[pyfunction]
pub fn node_id(secret: &[u8]) -> Result<String> {
    Ok(keys::secret(secret)?.public().to_string())
}

/// Signs a message with Ed25519.
#[pyfunction]
pub fn sign<'py>(py: Python<'py>, secret: &[u8], message: &[u8]) -> Result<Bound<'py, PyBytes>> {
    let signature = keys::secret(secret)?.sign(message);
    Ok(PyBytes::new(py, &signature.to_bytes()))
}

/// Returns whether the signature of the message was made by this NodeId.
#[pyfunction]
pub fn verify(node_id: &str, message: &[u8], signature: &[u8]) -> bool {
    let Ok(key) = public(node_id) else {
        return false;
    };
    Signature::try_from(signature).is_ok_and(|signature| key.verify(message, &signature).is_ok())
}
