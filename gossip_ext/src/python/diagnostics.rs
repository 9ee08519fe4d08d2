//! The Python class through which errors and `broker doctor` ask what an endpoint knows about the network.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use iroh::unstable_net_report::Probe;
use iroh::{RelayUrl, Watcher};
use pyo3::prelude::*;
use pyo3::types::PyDict;
use tokio::time::timeout;

use crate::endpoint::findings;
use crate::endpoint::state::EndpointState;
use crate::net::addresses::without_fragment;
use crate::net::keys;
use crate::python::args::seconds;
use crate::python::endpoint::Endpoint;
use crate::relay::diagnosis::{self, Pong};
use crate::relay::fault::{Cause, Fault};
use crate::relay::proxy;
use crate::runtime::error::{Error, Result};
use crate::runtime::executor;

/// The public IPv4 and IPv6 address, whether they vary by destination, and the relays that reported them.
type NetReport = (Option<String>, Option<String>, Option<bool>, Vec<String>);

/// Questions about the dials, relays and network of one endpoint.
#[pyclass(frozen, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct Diagnostics(Arc<EndpointState>);

#[pymethods]
impl Diagnostics {
    #[new]
    fn new(endpoint: &Endpoint) -> Result<Self> {
        endpoint.state.core.process.check()?;
        Ok(Self(endpoint.state.clone()))
    }

    fn dial_progress(&self, node_id: &str) -> Result<Option<(String, bool)>> {
        Ok(self.0.dials.progress(&keys::public(node_id)?))
    }

    fn net_report(&self) -> Option<NetReport> {
        let report = self.0.core.endpoint()?.net_report().get()?;
        let discovering = report.relay_latency.iter();
        let discovering = discovering.filter(|(probe, ..)| *probe != Probe::Https);
        let urls = discovering.map(|(_, url, _)| without_fragment(url).to_string());
        Some((
            report.global_v4.map(|address| address.to_string()),
            report.global_v6.map(|address| address.to_string()),
            report.mapping_varies_by_dest(),
            urls.collect(),
        ))
    }

    fn test_address(&self, py: Python<'_>, address: &str) -> Result<&'static str> {
        let address: SocketAddr = address.parse().map_err(Error::value)?;
        let bound = self.0.core.sockets.bound();
        let finding = py.detach(|| executor::block_on(findings::test_address(address, &bound)))?;
        Ok(finding.text())
    }

    fn test_relay<'py>(
        &self,
        py: Python<'py>,
        url: &str,
        timeout: f64,
    ) -> PyResult<Bound<'py, PyDict>> {
        let url: RelayUrl = url.parse().map_err(Error::value)?;
        let limit = seconds("timeout", timeout)?;
        let mut test = RelayTest::default();
        let result = py.detach(|| executor::block_on(test.run(&self.0, &url, limit)))?;
        let variable = diagnosis::target(&url).ok();
        let variable = variable.and_then(|target| proxy::variable_for(&target));
        let mut texts = HashMap::new();
        if let Some(variable) = variable {
            texts.insert("proxy_variable", variable.name.to_owned());
            match variable.proxy {
                Ok(proxy) => texts.insert("proxy", proxy.to_string()),
                Err(reason) => texts.insert("proxy_error", reason.to_owned()),
            };
        }
        if let Err(fault) = result {
            texts.insert("cause", fault.cause.name().to_owned());
            texts.insert("fault", fault.text);
        }
        let found = texts.into_pyobject(py)?;
        found.set_item("proxied", test.proxied)?;
        if let Some(pong) = test.pong {
            found.set_item("latency", pong.seconds)?;
            found.set_item("date", pong.date)?;
            found.set_item("server", pong.server)?;
            found.set_item("certificate", pong.certificate)?;
            found.set_item("at", test.answered_at)?;
        }
        Ok(found)
    }
}

/// What the steps of a relay's diagnosis have found so far.
#[derive(Debug, Default)]
struct RelayTest {
    /// Whether the connection went through a proxy; `None` if there was none.
    proxied: Option<bool>,
    pong: Option<Pong>,
    /// The Unix time at which the ping was answered.
    answered_at: u64,
}

impl RelayTest {
    async fn run(
        &mut self,
        state: &EndpointState,
        url: &RelayUrl,
        limit: Duration,
    ) -> std::result::Result<(), Fault> {
        let (Some(socket), Some(relays)) = (state.core.endpoint(), &state.relays) else {
            return Err(Fault::new(Cause::NoRoute, "this endpoint has no relays"));
        };
        let steps = async {
            let target = diagnosis::target(url)?;
            let routed = proxy::connect(&target).await?;
            self.proxied = Some(routed.proxy.is_some());
            self.pong = Some(diagnosis::ping(routed, &target, socket.tls_config().clone()).await?);
            self.answered_at = rustls::pki_types::UnixTime::now().as_secs();
            relays.prober().verdict(url).await
        };
        let result = timeout(limit, steps).await;
        result.unwrap_or_else(|_| Err(Fault::timeout(limit)))
    }
}
