//! The Python class of an endpoint. It converts arguments, results and errors, and delegates the work.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use iroh::{EndpointAddr, RelayUrl, TransportAddr};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList};

use crate::endpoint::dial;
use crate::endpoint::factory::Settings;
use crate::endpoint::lifecycle;
use crate::endpoint::rebuild;
use crate::endpoint::state::EndpointState;
use crate::gossip::overlay::MESSAGE_BYTES_RANGE;
use crate::gossip::swarm::SwarmOptions;
use crate::net::admission::AccessLists;
use crate::net::connection::{BufferLimits, DatagramOutcome, Link, SendOutcome};
use crate::net::core::{Core, Options};
use crate::net::flight::Progress;
use crate::net::keys;
use crate::net::quic::{Profile, Timeouts};
use crate::net::train;
use crate::python::args::{
    GroundsArgument, check_payload, parse_all, parse_grounds, payloads, public_set, seconds,
};
use crate::python::fanout::{Frames, Group};
use crate::python::inbox;
use crate::python::stats::{ConnectionStats, Overview};
use crate::python::swarm::{Swarm, parse_rules, parse_topic};
use crate::relay::client::{self, Relays};
use crate::relay::tls::TrustRoots;
use crate::runtime::closing::Closing;
use crate::runtime::error::{Error, Result};
use crate::runtime::executor;
use crate::runtime::inbox::EventFormat;
use crate::runtime::lock;
use crate::runtime::pipe::Fileno;
use crate::runtime::spin;
use crate::wire::close::{self, Close};
use crate::wire::outbox::{CALLS, SharedFrames, TOPICS};

fn parse_relay_url(url: &str) -> Result<RelayUrl> {
    RelayUrl::from_str(url)
        .map_err(|error| Error::Value(format!("not a relay URL: {url:?} ({error})")))
}

/// Parses a peer's NodeId, direct addresses and relay URLs into an address to dial.
fn parse_peer_address(
    node_id: &str,
    addrs: &[String],
    relay_urls: &[String],
) -> Result<EndpointAddr> {
    let ips = parse_all("ip:port", addrs)?
        .into_iter()
        .map(TransportAddr::Ip);
    let relays = parse_all::<RelayUrl>("a relay URL", relay_urls)?;
    let transports = ips.chain(relays.into_iter().map(TransportAddr::Relay));
    Ok(EndpointAddr::from_parts(keys::public(node_id)?, transports))
}

/// Parses the `events` argument of `Endpoint.join`.
fn parse_event_format(name: &str) -> Result<EventFormat> {
    match name {
        "frames" => Ok(EventFormat::Frames),
        "parts" => Ok(EventFormat::Parts),
        "count" => Ok(EventFormat::Count),
        _ => Err(Error::Value(format!(
            "events must be \"frames\", \"parts\" or \"count\", not {name:?}"
        ))),
    }
}

/// The `bind` argument: one local address or several.
#[derive(FromPyObject)]
enum Bind {
    One(String),
    Several(Vec<String>),
}

impl Default for Bind {
    fn default() -> Self {
        Self::One("127.0.0.1:0".to_owned())
    }
}

impl Bind {
    fn addresses(self) -> Result<Vec<SocketAddr>> {
        let texts = match self {
            Self::One(address) => vec![address],
            Self::Several(addresses) => addresses,
        };
        match parse_all("ip:port to bind", &texts)? {
            none if none.is_empty() => Err(Error::value("bind must contain at least one address")),
            addresses => Ok(addresses),
        }
    }
}

/// An iroh endpoint with one identity, and its connections.
#[pyclass(frozen, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct Endpoint {
    pub(super) state: Arc<EndpointState>,
    /// The same as `state.core`, held here to save a pointer dereference on every send.
    core: Arc<Core>,
    closing: Closing,
}

#[pymethods]
impl Endpoint {
    #[staticmethod]
    #[pyo3(signature = (
        secret, *, bind=Bind::default(), relay_urls=Vec::new(), relay_ca=None, accept=false, open=false,
        max_frame_bytes=1_048_576, calls_queue_bytes=8_388_608, topics_queue_bytes=1_048_576,
        inbox_bytes=4_194_304, open_timeout=10.0, frame_timeout=30.0, idle_timeout=15.0,
        gossip_message_bytes=0, lookup="", advertise=Vec::new(), relay_quic_port=0, receive_limit=None,
        outage_timeout=None, metered=false, defer_reports=false, relay_grounds=None, draining=false,
    ))]
    #[expect(clippy::too_many_arguments, reason = "keyword-only in Python")]
    fn bind(
        py: Python<'_>,
        secret: &[u8],
        bind: Bind,
        relay_urls: Vec<String>,
        relay_ca: Option<&[u8]>,
        accept: bool,
        open: bool,
        max_frame_bytes: usize,
        calls_queue_bytes: usize,
        topics_queue_bytes: usize,
        inbox_bytes: usize,
        open_timeout: f64,
        frame_timeout: f64,
        idle_timeout: f64,
        gossip_message_bytes: usize,
        lookup: &str,
        advertise: Vec<String>,
        relay_quic_port: u16,
        receive_limit: Option<usize>,
        outage_timeout: Option<f64>,
        metered: bool,
        defer_reports: bool,
        relay_grounds: Option<GroundsArgument>,
        draining: bool,
    ) -> Result<Self> {
        if u32::try_from(max_frame_bytes).is_err() || max_frame_bytes == 0 {
            return Err(Error::Value(format!(
                "max_frame_bytes must be 1 to 4294967295, not {max_frame_bytes}"
            )));
        }
        let gossips = gossip_message_bytes != 0;
        if gossips && !MESSAGE_BYTES_RANGE.contains(&gossip_message_bytes) {
            return Err(Error::Value(format!(
                "gossip_message_bytes must be 0 or {} to {}, not {gossip_message_bytes}",
                MESSAGE_BYTES_RANGE.start(),
                MESSAGE_BYTES_RANGE.end()
            )));
        }
        let bind = bind.addresses()?;
        let settings = Settings {
            gossip_message_bytes: gossips.then_some(gossip_message_bytes),
            secret: keys::secret(secret)?,
            bind,
            advertise: parse_all("ip:port to advertise", &advertise)?,
            relay_urls: parse_all("a relay URL", &relay_urls)?,
            relay_quic_port: Some(relay_quic_port).filter(|port| *port != 0),
            relay_ca: TrustRoots::new(relay_ca)?,
            lookup: Some(lookup.to_owned()).filter(|url| !url.is_empty()),
            accept,
            open,
            draining,
            metered,
            defer_reports,
            options: Options {
                max_frame_bytes,
                bounds: BufferLimits {
                    calls: calls_queue_bytes,
                    topics: topics_queue_bytes,
                    inbox: inbox_bytes,
                    frame: receive_limit.unwrap_or(max_frame_bytes),
                },
                open_timeout: seconds("open_timeout", open_timeout)?,
                frame_timeout: seconds("frame_timeout", frame_timeout)?,
                timeouts: Timeouts {
                    idle: seconds("idle_timeout", idle_timeout)?,
                    outage: seconds("outage_timeout", outage_timeout.unwrap_or(idle_timeout))?,
                    relays: !relay_urls.is_empty(),
                },
                keeps_spare_path: !metered,
                meter: Default::default(),
            },
        };
        let grounds = parse_grounds(relay_grounds)?;
        let state = py.detach(|| executor::block_on(lifecycle::bind(settings, grounds)))??;
        let core = state.core.clone();
        Ok(Self {
            state,
            core,
            closing: Closing::default(),
        })
    }

    #[getter]
    fn node_id(&self) -> String {
        self.core.id.to_string()
    }

    fn addrs(&self) -> Vec<String> {
        let addresses = self
            .state
            .factory
            .own_addresses
            .shared(self.core.sockets.addrs());
        addresses.iter().map(ToString::to_string).collect()
    }

    fn relay_urls(&self) -> Vec<String> {
        let (Some(endpoint), Some(relays)) = (self.core.endpoint(), &self.state.relays) else {
            return Vec::new();
        };
        let urls = match client::home_status(&endpoint) {
            Some((url, ..)) => vec![url],
            None => relays.urls(),
        };
        urls.iter().map(ToString::to_string).collect()
    }

    fn home_relay(&self) -> Option<(String, bool, Option<String>, bool)> {
        let endpoint = self.core.endpoint()?;
        let (url, connected, error, denied) = client::home_status(&endpoint)?;
        Some((url.to_string(), connected, error, denied))
    }

    fn insert_relay(&self, url: &str) -> Result<()> {
        let url = parse_relay_url(url)?;
        self.with_relays(|relays, endpoint| async move { relays.insert(&endpoint, url).await })
    }

    fn remove_relay(&self, url: &str) -> Result<()> {
        let url = parse_relay_url(url)?;
        self.with_relays(|relays, endpoint| async move { relays.remove(&endpoint, &url).await })
    }

    fn renew_relay(&self, url: &str) -> Result<()> {
        let url = parse_relay_url(url)?;
        self.with_relays(|relays, endpoint| async move { relays.renew(&endpoint, &url).await })
    }

    fn renew_relays(&self) -> Result<()> {
        if self.state.relays.is_none() || self.core.closed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.with_relays(|relays, endpoint| async move {
            for url in relays.urls() {
                relays.renew(&endpoint, &url).await;
            }
        })
    }

    fn lost_relays(&self) -> Vec<String> {
        let lost = self.state.relays.as_ref().map(|relays| relays.take_lost());
        let lost = lost.unwrap_or_default();
        lost.iter().map(ToString::to_string).collect()
    }

    fn probe(&self, url: &str, timeout: f64) -> Result<()> {
        let limit = seconds("timeout", timeout)?;
        let url = parse_relay_url(url)?;
        let relays = self.relays()?;
        let core = self.core.clone();
        executor::runtime()?.spawn(async move { relays.probe(&core, url, limit).await });
        Ok(())
    }

    fn probed(&self) -> Option<(&'static str, f64, String)> {
        let probed = self.state.relays.as_ref()?.take_probe_result()?;
        Some((probed.kind, probed.seconds, probed.message))
    }

    fn failure(&self) -> Option<&str> {
        self.core.failure()
    }

    fn fileno(&self) -> Fileno {
        self.core.inbox.fileno()
    }

    fn pending(&self) -> bool {
        self.core.inbox.pending()
    }

    fn drain<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        inbox::drain(&self.core.inbox, py)
    }

    #[pyo3(signature = (token, node_id, addrs, relay_urls=Vec::new(), timeout=10.0, *, new_socket=false, hub_link=false, knock=false))]
    #[expect(clippy::too_many_arguments, reason = "keyword-only in Python")]
    fn dial(
        &self,
        token: i64,
        node_id: &str,
        addrs: Vec<String>,
        relay_urls: Vec<String>,
        timeout: f64,
        new_socket: bool,
        hub_link: bool,
        knock: bool,
    ) -> Result<()> {
        let addr = parse_peer_address(node_id, &addrs, &relay_urls)?;
        let limit = seconds("timeout", timeout)?;
        self.check_open()?;
        let state = self.state.clone();
        let profile = match hub_link {
            true => Profile::HubLink,
            false => Profile::Peer,
        };
        executor::runtime()?.spawn(async move {
            if new_socket {
                // After a failure the old socket dials, and the dial reports its own result.
                let _ = rebuild::forget_addresses(&state).await;
            }
            dial::dial(state, token, addr, limit, profile, knock).await;
        });
        Ok(())
    }

    #[pyo3(signature = (conn, frames, lane=CALLS))]
    fn send(&self, conn: u64, frames: &Bound<'_, PyAny>, lane: usize) -> PyResult<bool> {
        self.core.process.check()?;
        if lane > TOPICS {
            return Err(Error::Value(format!("lane must be CALLS or TOPICS, not {lane}")).into());
        }
        if lane == CALLS {
            spin::expect_reply();
        }
        let options = &self.core.options;
        // Fast path for the most common case: one payload, not in a list.
        let sent = if let Ok(single) = frames.cast::<PyBytes>() {
            check_payload(single.as_bytes(), options)?;
            self.queue(conn, |link| {
                link.send(lane, std::iter::once(single.as_bytes()))
            })
        } else if let Ok(packed) = frames.cast::<Frames>() {
            self.queue(conn, |link| {
                link.send_shared(&self.core.counters, lane, &packed.get().0)
            })
        } else {
            let frames = payloads(frames, options)?;
            if frames.is_empty() {
                return Ok(self.core.link(conn).is_some());
            }
            self.queue(conn, |link| {
                link.send(lane, frames.iter().map(|frame| frame.as_bytes()))
            })
        };
        Ok(sent)
    }

    fn pack(&self, frames: &Bound<'_, PyAny>) -> PyResult<Frames> {
        let frames = payloads(frames, &self.core.options)?;
        let payloads = frames.iter().map(|frame| frame.as_bytes());
        Ok(Frames(SharedFrames::encode(payloads)))
    }

    fn send_datagram(&self, conn: u64, payload: &[u8]) -> Result<bool> {
        let Some(link) = self.core.link(conn) else {
            return Ok(false);
        };
        match link.send_datagram(&self.core.counters, Bytes::copy_from_slice(payload)) {
            DatagramOutcome::Accepted => Ok(true),
            DatagramOutcome::Full | DatagramOutcome::Gone => Ok(false),
            DatagramOutcome::TooLarge | DatagramOutcome::Unsupported => Err(Error::Datagram {
                size: payload.len(),
                limit: link.quic.max_datagram_size().unwrap_or(0),
            }),
        }
    }

    fn max_datagram_size(&self, conn: u64) -> Option<usize> {
        self.core.link(conn)?.quic.max_datagram_size()
    }

    fn group(&self) -> Group {
        Group::new(self.core.clone())
    }

    fn close_connection(&self, conn: u64, code: u32, reason: String) -> Result<()> {
        if let Some(link) = self.core.link(conn) {
            // Only the first close of a connection spawns a task.
            if !std::mem::replace(&mut link.outbox().closing, true) {
                let runtime = executor::runtime()?;
                runtime.spawn(link.finish(Close::new(code, reason)));
            }
        }
        Ok(())
    }

    fn count_only(&self, conn: u64) {
        if let Some(link) = self.core.link(conn) {
            link.count_only.store(true, Ordering::Relaxed);
        }
    }

    fn write_at_once(&self, conn: u64) {
        if let Some(link) = self.core.link(conn) {
            link.skip_write_throttle.store(true, Ordering::Relaxed);
        }
    }

    fn send_compressed(&self, conn: u64) {
        if let Some(link) = self.core.link(conn) {
            link.sends_bundles.store(true, Ordering::Relaxed);
        }
    }

    fn read_compressed(&self, conn: u64) {
        if let Some(link) = self.core.link(conn) {
            link.reads_bundles.store(true, Ordering::Relaxed);
        }
    }

    fn set_downloading(&self, conn: u64, is_downloading: bool) {
        if let Some(link) = self.core.link(conn) {
            link.set_downloading(is_downloading);
        }
    }

    fn read_uploads(&self, conn: u64) {
        if let Some(link) = self.core.link(conn) {
            link.reads_uploads.store(true, Ordering::Relaxed);
        }
    }

    fn acknowledged_bytes(&self) -> u64 {
        crate::net::congestion::acknowledged_bytes()
    }

    fn uplink(&self) -> Option<f64> {
        self.core.options.meter.lock().rate()
    }

    fn send_train(&self, conn: u64, bytes: usize) {
        if let Some(link) = self.core.link(conn) {
            train::send(&link.quic, &self.core.options.meter, bytes);
        }
    }

    fn set_receive_limit(&self, conn: u64, limit: usize) {
        if let Some(link) = self.core.link(conn) {
            link.receive_limit.store(limit, Ordering::Relaxed);
        }
    }

    fn stats(&self, conn: u64) -> Option<ConnectionStats> {
        self.core
            .link(conn)
            .map(|link| ConnectionStats::read(&link))
    }

    fn set_peer_addresses(&self, conn: u64, addrs: Vec<String>) {
        if let Some(link) = self.core.link(conn) {
            link.set_peer_addresses(addrs.iter().filter_map(|addr| addr.parse().ok()).collect());
        }
    }

    fn silences(&self) -> Vec<(u64, f64)> {
        let ids = lock(&self.core.silent).clone();
        let silence = |id| Some((id, self.core.link(id)?.silence()?.as_secs_f64()));
        ids.into_iter().filter_map(silence).collect()
    }

    fn set_awaited(&self, conns: Vec<u64>) {
        *lock(&self.core.awaited) = conns.into_iter().collect();
    }

    fn rest(&self, conn: u64) {
        if let Some(link) = self.core.link(conn) {
            link.rest();
        }
    }

    fn progress(&self, conn: u64) -> Option<Progress> {
        let link = self.core.link(conn)?;
        (!link.inbox.is_full()).then(|| link.flight.progress(&link.quic))
    }

    fn queued(&self) -> Vec<(u64, usize)> {
        let links = self.core.links();
        let waiting = links.iter().filter(|link| link.outbox().unwritten() > 0);
        waiting
            .map(|link| (link.id, link.outbox().queued().0))
            .collect()
    }

    #[pyo3(signature = (*, open, allow, deny, draining=false))]
    fn admit(
        &self,
        open: bool,
        allow: Vec<String>,
        deny: Vec<String>,
        draining: bool,
    ) -> Result<Vec<u64>> {
        let admission = &self.core.admission;
        let (allow, deny) = (admission.keys(&allow)?, admission.keys(&deny)?);
        admission.replace(AccessLists {
            open,
            allow,
            deny,
            draining,
        });
        let cut = admission
            .peers
            .disconnect_denied(|peer| admission.deny_list_refusal(peer));
        self.core.counters.gossip_cut.add(cut as u64);
        let mut ended = Vec::new();
        for link in self.core.links() {
            if let Some(refusal) = admission.refusal(&link.peer, link.incoming) {
                admission.count(&refusal);
                ended.push(link.id);
                link.abort(refusal);
            }
        }
        Ok(ended)
    }

    fn take_refused(&self) -> Vec<(String, u32)> {
        let refused = self.core.admission.take_refused().into_iter();
        refused.map(|(id, code)| (id.to_string(), code)).collect()
    }

    #[pyo3(signature = (add, remove=Vec::new(), *, full=false, framed=false))]
    fn admit_peers(
        &self,
        add: Vec<String>,
        remove: Vec<String>,
        full: bool,
        framed: bool,
    ) -> Result<()> {
        let (add, remove) = (public_set(&add)?, public_set(&remove)?);
        self.core.admission.peers.set_framed(framed);
        let cut = self.core.admission.peers.admit(add, &remove, full);
        self.core.counters.gossip_cut.add(cut as u64);
        Ok(())
    }

    #[pyo3(signature = (node_id, addrs, relay_urls=Vec::new()))]
    fn learn(&self, node_id: &str, addrs: Vec<String>, relay_urls: Vec<String>) -> Result<()> {
        let addr = parse_peer_address(node_id, &addrs, &relay_urls)?;
        if let Some(gossip) = self.state.gossip() {
            gossip.learn(self.state.with_current_relay_urls(addr));
        }
        Ok(())
    }

    #[pyo3(signature = (
        topic, id, *, hubs=Vec::new(), authors=None, inbox_bytes=4_194_304, keep_bytes=1_048_576,
        events="frames",
    ))]
    #[expect(clippy::too_many_arguments, reason = "keyword-only in Python")]
    fn join(
        &self,
        topic: String,
        id: Vec<u8>,
        hubs: Vec<String>,
        authors: Option<Vec<String>>,
        inbox_bytes: usize,
        keep_bytes: usize,
        events: &str,
    ) -> Result<Swarm> {
        self.check_open()?;
        let gossip = self.state.gossip().ok_or(Error::NoGossip)?;
        let options = SwarmOptions {
            events: parse_event_format(events)?,
            topic_id: parse_topic(&topic, &id)?,
            topic,
            rules: parse_rules(&hubs, authors.as_deref())?,
            inbox_bytes,
            keep_bytes,
        };
        Swarm::join(&self.state, gossip, options)
    }

    fn gossip_direct_only(&self, direct_only: bool) {
        if let Some(gossip) = self.state.gossip() {
            gossip.direct_only.store(direct_only, Ordering::Relaxed);
        }
    }

    fn gossip_round_trip(&self, node_id: &str) -> Result<Option<f64>> {
        let peer = keys::public(node_id)?;
        let round_trip = self.core.admission.peers.round_trip(&peer);
        Ok(round_trip.map(|time| time.as_secs_f64()))
    }

    fn overview(&self, rtt_bounds: Vec<f64>) -> Overview {
        Overview::read(&self.core, &rtt_bounds)
    }

    fn counters(&self) -> HashMap<&'static str, u64> {
        let mut totals: HashMap<_, _> = self.core.counters.read().into_iter().collect();
        if let Some(gossip) = self.state.gossip() {
            totals.extend(gossip.traffic.read());
        }
        totals.extend(self.core.sockets.totals());
        totals.insert(
            "gossip_connections",
            self.core.admission.peers.count() as u64,
        );
        totals
    }

    #[pyo3(signature = (timeout=2.0))]
    fn close(&self, py: Python<'_>, timeout: f64) -> Result<()> {
        self.start_close(timeout)?;
        if self.is_closing() {
            py.detach(|| self.closing.wait())?;
        }
        Ok(())
    }

    #[pyo3(signature = (timeout=2.0))]
    fn start_close(&self, timeout: f64) -> Result<()> {
        let limit = seconds("timeout", timeout)?;
        if self.core.process.is_current() && self.begin_close() {
            let state = self.state.clone();
            self.closing.start(lifecycle::close_within(state, limit))?;
        }
        Ok(())
    }

    fn is_closing(&self) -> bool {
        self.core.process.is_current() && self.closing.is_running()
    }
}

/// Returns the dictionary's keys whose inbox has items. The event loop thus needs one call per iteration, however many
/// endpoints it has.
#[pyfunction]
pub fn arrived<'py>(endpoints: &Bound<'py, PyDict>) -> PyResult<Vec<Bound<'py, Endpoint>>> {
    let mut found = Vec::new();
    for (endpoint, _) in endpoints {
        let endpoint = endpoint.cast_into::<Endpoint>()?;
        if endpoint.get().core.inbox.pending() {
            found.push(endpoint);
        }
    }
    Ok(found)
}

impl Endpoint {
    /// Returns the relay client. Fails if the endpoint has none, or is closed.
    pub fn relays(&self) -> Result<Arc<Relays>> {
        let relays = self.state.relays.clone().ok_or(Error::NoRelays)?;
        self.check_open()?;
        Ok(relays)
    }

    /// Spawns a task that changes iroh's relay configuration while holding the relay update lock.
    fn with_relays<F: Future<Output = ()> + Send + 'static>(
        &self,
        work: impl FnOnce(Arc<Relays>, iroh::Endpoint) -> F + Send + 'static,
    ) -> Result<()> {
        let (core, relays) = (self.core.clone(), self.relays()?);
        executor::runtime()?.spawn(async move {
            let _updates = relays.lock_updates().await;
            if let Some(endpoint) = core.endpoint() {
                work(relays.clone(), endpoint).await;
            }
        });
        Ok(())
    }

    fn check_open(&self) -> Result<()> {
        self.core.process.check()?;
        match self.core.closed.load(Ordering::Acquire) {
            true => Err(Error::Closed),
            false => Ok(()),
        }
    }

    fn queue(&self, conn: u64, send: impl FnOnce(&Arc<Link>) -> SendOutcome) -> bool {
        match self
            .core
            .link(conn)
            .map_or(SendOutcome::Gone, |link| send(&link))
        {
            SendOutcome::Queued => true,
            SendOutcome::Gone => false,
            SendOutcome::Full => {
                self.core.counters.lane_full.inc();
                false
            }
        }
    }

    /// Marks the endpoint as closed. Returns true on the first call only.
    fn begin_close(&self) -> bool {
        !self.core.closed.swap(true, Ordering::AcqRel)
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        if !self.core.process.is_current() {
            std::mem::forget(self.state.clone()); // a forked child must never drop the parent's sockets
            return;
        }
        if let (true, Ok(runtime)) = (self.begin_close(), executor::runtime()) {
            self.core.inbox.shut_down();
            for link in self.core.links() {
                link.abort(close::going_away());
            }
            runtime.spawn(lifecycle::close(self.state.clone()));
        }
    }
}
