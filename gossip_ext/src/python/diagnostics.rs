//! The Python class through which errors and `broker doctor` ask what an endpoint knows about the network.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use iroh::unstable_net_report::Probe;
use iroh::{RelayUrl, Watcher};
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::endpoint::faults;
use crate::endpoint::findings::{AddressFinding, RelayTest};
use crate::endpoint::state::EndpointState;
use crate::net::keys;
use crate::python::args::seconds;
use crate::python::endpoint::Endpoint;
use crate::relay::diagnosis::display_url;
use crate::runtime::error::{Error, Result};
use crate::runtime::inbox::Finding;
use crate::runtime::{executor, lock};

/// The public IPv4 and IPv6 address, whether they vary by destination, and the relays that reported them.
type NetReport = (Option<String>, Option<String>, Option<bool>, Vec<String>);

/// Questions about the dials, relays and network of one endpoint.
#[pyclass(frozen, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct Diagnostics {
    state: Arc<EndpointState>,
    /// The finished tests of relays, by the URL that Python gave, until it takes them.
    tests: Arc<Mutex<HashMap<String, RelayTest>>>,
}

#[pymethods]
impl Diagnostics {
    #[new]
    fn new(endpoint: &Endpoint) -> Result<Self> {
        endpoint.state.core.process.check()?;
        Ok(Self {
            state: endpoint.state.clone(),
            tests: Arc::default(),
        })
    }

    fn dial_progress(&self, node_id: &str) -> Result<Option<(Vec<Finding>, bool)>> {
        Ok(self.state.dials.progress(&keys::public(node_id)?))
    }

    fn _inject_fault(&self, fault: &str) -> Result<()> {
        faults::inject(&self.state.core, fault)
    }

    fn net_report(&self) -> Option<NetReport> {
        let report = self.state.core.endpoint()?.net_report().get()?;
        let discovering = report.relay_latency.iter();
        let discovering = discovering.filter(|(probe, ..)| *probe != Probe::Https);
        let urls = discovering.map(|(_, url, _)| display_url(url));
        Some((
            report.global_v4.map(|address| address.to_string()),
            report.global_v6.map(|address| address.to_string()),
            report.mapping_varies_by_dest(),
            urls.collect(),
        ))
    }

    fn test_relay(&self, url: String, timeout: f64) -> Result<()> {
        let parsed: RelayUrl = url.parse().map_err(Error::value)?;
        let limit = seconds("timeout", timeout)?;
        let relays = self.state.relays.clone().ok_or(Error::NoRelays)?;
        let socket = self.state.core.endpoint().ok_or(Error::Closed)?;
        let (tls, bound) = (socket.tls_config().clone(), socket.bound_sockets());
        let tests = self.tests.clone();
        executor::runtime()?.spawn(async move {
            let test = RelayTest::run(&parsed, &relays, tls, &bound, limit).await;
            lock(&tests).insert(url, test);
        });
        Ok(())
    }

    fn relay_result<'py>(
        &self,
        py: Python<'py>,
        url: &str,
    ) -> PyResult<Option<Bound<'py, PyDict>>> {
        let Some(test) = lock(&self.tests).remove(url) else {
            return Ok(None);
        };
        let found = PyDict::new(py);
        found.set_item("proxied", test.proxied)?;
        found.set_item("udp_port", test.udp_port.map(AddressFinding::name))?;
        if let Some(variable) = test.variable {
            found.set_item("proxy_variable", variable.name)?;
            match variable.proxy {
                Ok(proxy) => found.set_item("proxy", proxy.to_string())?,
                Err(reason) => found.set_item("proxy_error", reason)?,
            }
        }
        if let Some(fault) = test.fault {
            found.set_item("cause", fault.cause.name())?;
            found.set_item("fault", fault.text)?;
        }
        if let Some(pong) = test.pong {
            found.set_item("latency", pong.seconds)?;
            found.set_item("date", pong.date)?;
            found.set_item("answered_at", pong.answered_at)?;
            found.set_item("server", pong.server)?;
            found.set_item("certificate", pong.certificate)?;
        }
        Ok(Some(found))
    }
}
