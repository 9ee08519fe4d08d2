//! The Python class of a relay server.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::str::FromStr;

use pyo3::prelude::*;

use crate::net::keys;
use crate::python::args::{public_set, seconds};
use crate::relay::server::RelayServer;
use crate::runtime::error::{Error, Result};

/// A running relay server.
#[pyclass(frozen, module = "broker._gossip_ext")]
pub struct Relay(RelayServer);

#[pymethods]
impl Relay {
    #[staticmethod]
    #[pyo3(signature = (*, bind="127.0.0.1:0", tls_cert=None, tls_key=None, open=false, allow=Vec::new(), hub_key=None))]
    fn start(
        py: Python<'_>,
        bind: &str,
        tls_cert: Option<&[u8]>,
        tls_key: Option<&[u8]>,
        open: bool,
        allow: Vec<String>,
        hub_key: Option<&str>,
    ) -> Result<Self> {
        let bind = SocketAddr::from_str(bind)
            .map_err(|error| Error::Value(format!("bind: not ip:port: {bind:?} ({error})")))?;
        let tls = match (tls_cert, tls_key) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            _ => return Err(Error::value("tls_cert and tls_key must be given together")),
        };
        let allow = public_set(&allow)?;
        let hub_key = hub_key.map(keys::public).transpose()?;
        py.detach(|| RelayServer::start(bind, tls, open, allow, hub_key))
            .map(Self)
    }

    fn address(&self) -> String {
        self.0.address.to_string()
    }

    fn quic_address(&self) -> Option<String> {
        self.0.quic_address.map(|address| address.to_string())
    }

    #[pyo3(signature = (*, open, allow))]
    fn admit(&self, open: bool, allow: Vec<String>) -> Result<u64> {
        Ok(self.0.admit(open, public_set(&allow)?))
    }

    fn refusals(&self) -> Vec<(String, &'static str)> {
        let refusals = self.0.take_refusals().into_iter();
        refusals
            .map(|(id, refusal)| (id.to_string(), refusal.text()))
            .collect()
    }

    fn certify(&self, tls_cert: &[u8], tls_key: &[u8]) -> Result<()> {
        self.0.certify(tls_cert, tls_key)
    }

    fn failure(&self) -> Result<Option<&str>> {
        self.0.failure()
    }

    fn counters(&self) -> HashMap<&'static str, u64> {
        self.0.counters()
    }

    #[pyo3(signature = (timeout=2.0))]
    fn close(&self, py: Python<'_>, timeout: f64) -> Result<()> {
        let limit = seconds("timeout", timeout)?;
        py.detach(|| self.0.close(limit))
    }

    #[pyo3(signature = (timeout=2.0))]
    fn start_close(&self, timeout: f64) -> Result<()> {
        self.0.start_close(seconds("timeout", timeout)?)
    }

    fn is_closing(&self) -> bool {
        self.0.is_closing()
    }
}
