//! The Python function through which the WebSocket client follows the proxy variables.

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use url::Host;

use crate::wire::proxy::ProxySettings;

/// A variable's name, its proxy without credentials, the user name and the password.
type Chosen<'py> = (
    &'static str,
    String,
    Bound<'py, PyBytes>,
    Bound<'py, PyBytes>,
);

/// Returns the proxy that the environment names for a host.
#[pyfunction]
pub fn proxy_for<'py>(py: Python<'py>, host: &str, tls: bool) -> PyResult<Option<Chosen<'py>>> {
    let host = Host::parse(host).unwrap_or_else(|_| Host::Domain(host.to_owned()));
    let settings = ProxySettings::read(|name| std::env::var(name).ok());
    let Some(variable) = settings.choose(&host, tls) else {
        return Ok(None);
    };
    let proxy = variable.proxy.as_ref().map_err(|reason| {
        let text = format!("{} cannot be used: {reason}", variable.name);
        pyo3::exceptions::PyValueError::new_err(text)
    })?;
    let (user, password) = proxy.credentials.clone().unwrap_or_default();
    Ok(Some((
        variable.name,
        proxy.to_string(),
        PyBytes::new(py, &user),
        PyBytes::new(py, &password),
    )))
}
