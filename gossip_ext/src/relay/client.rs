//! The relay client of an endpoint: the relays that it may use, their renewal, and probes through them.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use iroh::{
    EndpointAddr, NetReportConfig, RelayConfig, RelayMap, RelayUrl, SecretKey, TransportAddr,
    Watcher,
};
use iroh_relay::RelayQuicConfig;
use iroh_relay::defaults::DEFAULT_RELAY_QUIC_PORT;

use crate::net::addresses::without_fragment;
use crate::net::core::Core;
use crate::relay::probe::{ProbeResult, Prober};
use crate::relay::tls::TrustRoots;
use crate::runtime::lock;
use crate::wire::alpn::UNSERVED_ALPN;

/// How long the dummy dial lasts that makes iroh connect to a relay. It only has to send one packet.
const DUMMY_DIAL_TIMEOUT: Duration = Duration::from_millis(500);

/// The URL that network reports are given in place of a relay's while they are paused. It has no host, so that every
/// measurement fails without sending anything.
const PAUSED_URL: &str = "paused:";

/// Returns the configuration of iroh's network reports. Relay latency is also measured over HTTPS, the only option
/// for choosing a home relay where UDP is blocked. There is no check for a captive portal.
pub fn net_report_config(needs_home: bool) -> NetReportConfig {
    let mut config = NetReportConfig::minimal();
    config.https_probes = needs_home;
    config
}

/// The relays of one endpoint. iroh keeps one connection per URL and cannot be told to reconnect. To force a new
/// connection, the relay is registered again under its URL with a new fragment, which is never sent.
#[derive(Debug)]
pub struct Relays {
    prober: Arc<Prober>,
    trust_roots: TrustRoots,
    /// The UDP port of the relays' QUIC address discovery. `None` uses the URL's port, so that our own relay needs only
    /// one port, or iroh's default if the URL has none.
    quic_port: Option<u16>,
    /// The relays by their URL without a fragment.
    known: Mutex<HashMap<RelayUrl, RelayEntry>>,
    /// Serialises changes to iroh's relay configuration, so that each is applied completely to one socket.
    updates: tokio::sync::Mutex<()>,
    /// Whether iroh's network reports are paused (`reports.rs`).
    reports_paused: AtomicBool,
    /// Whether a pause of the reports outlasts a change of the relays, because the endpoint needs no home relay now.
    pause_held: AtomicBool,
    /// The relays that were lost, until Python takes them.
    lost: Mutex<HashSet<RelayUrl>>,
}

#[derive(Debug)]
struct RelayEntry {
    /// The URL, with its fragment, under which iroh currently knows the relay.
    current_url: RelayUrl,
    renewals: u64,
    /// Whether the relay may be chosen as the home relay.
    enabled: bool,
}

impl RelayEntry {
    fn new(url: RelayUrl) -> Self {
        Self {
            current_url: url,
            renewals: 0,
            enabled: true,
        }
    }
}

impl Relays {
    /// Creates the client with its initial relays.
    pub fn new(
        secret: &SecretKey,
        trust_roots: TrustRoots,
        urls: &[RelayUrl],
        quic_port: Option<u16>,
    ) -> Self {
        let urls = urls.iter().map(|url| trust_roots.trust(url));
        Self {
            quic_port,
            prober: Arc::new(Prober::new(secret, trust_roots.clone())),
            known: Mutex::new(
                urls.map(|url| (url.clone(), RelayEntry::new(url)))
                    .collect(),
            ),
            trust_roots,
            updates: tokio::sync::Mutex::default(),
            reports_paused: AtomicBool::new(false),
            pause_held: AtomicBool::new(false),
            lost: Mutex::default(),
        }
    }

    /// Returns iroh's configuration for a relay. A relay without TLS has no QUIC address discovery.
    fn config(&self, url: RelayUrl) -> Arc<RelayConfig> {
        let own = || url.port().unwrap_or(DEFAULT_RELAY_QUIC_PORT);
        let port = (url.scheme() == "https").then(|| self.quic_port.unwrap_or_else(own));
        let config = RelayConfig::new(url, port.map(RelayQuicConfig::new));
        Arc::new(config.with_auth_token(self.prober.credentials().token()))
    }

    /// Returns a relay's entry in iroh's map. iroh connects to the entry's key, with the entry's token, but its network
    /// reports measure the URL inside the entry.
    fn entry(&self, url: RelayUrl) -> Arc<RelayConfig> {
        let mut entry = self.config(url);
        if self.are_reports_paused()
            && let Ok(nowhere) = PAUSED_URL.parse()
        {
            let entry = Arc::make_mut(&mut entry);
            (entry.url, entry.quic) = (nowhere, None);
        }
        entry
    }

    /// Acquires the lock that serialises changes to the relay configuration.
    pub async fn lock_updates(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.updates.lock().await
    }

    /// Returns the URLs of all relays, without fragments.
    pub fn urls(&self) -> Vec<RelayUrl> {
        lock(&self.known).keys().cloned().collect()
    }

    /// Returns the URLs of the relays that may be chosen as the home relay.
    pub fn enabled(&self) -> Vec<RelayUrl> {
        let known = lock(&self.known);
        let enabled = known.iter().filter(|(_, known)| known.enabled);
        enabled.map(|(url, _)| url.clone()).collect()
    }

    /// Returns the enabled relays in the form that iroh's builder takes. With `pause_held`, the new socket
    /// begins with its network reports paused.
    pub fn map(&self, pause_held: bool) -> RelayMap {
        self.pause_held.store(pause_held, Ordering::Release);
        self.reports_paused.store(pause_held, Ordering::Release);
        let map = RelayMap::empty();
        for url in self.enabled() {
            let url = self.current(&url);
            map.insert(url.clone(), self.entry(url));
        }
        map
    }

    /// Returns the prober.
    pub fn prober(&self) -> &Arc<Prober> {
        &self.prober
    }

    fn current(&self, url: &RelayUrl) -> RelayUrl {
        let url = self.trust_roots.hear(url);
        let known = lock(&self.known);
        known
            .get(&url)
            .map_or(url, |known| known.current_url.clone())
    }

    /// Rewrites the relay URLs of an address to those under which iroh currently knows the relays.
    pub fn with_current_relay_urls(&self, addr: EndpointAddr) -> EndpointAddr {
        let transports = addr.addrs.into_iter().map(|transport| match transport {
            TransportAddr::Relay(url) => TransportAddr::Relay(self.current(&url)),
            other => other,
        });
        EndpointAddr::from_parts(addr.id, transports.collect::<Vec<_>>())
    }

    fn update_entry<T>(&self, url: &RelayUrl, change: impl FnOnce(&mut RelayEntry) -> T) -> T {
        let url = self.trust_roots.trust(url);
        let mut known = lock(&self.known);
        change(
            known
                .entry(url.clone())
                .or_insert_with(|| RelayEntry::new(url)),
        )
    }

    /// Returns whether iroh's network reports are paused.
    pub fn are_reports_paused(&self) -> bool {
        self.reports_paused.load(Ordering::Acquire)
    }

    /// Pauses iroh's network reports, or resumes them with a full report. During a pause, iroh keeps its home relay
    /// and forgets the public address.
    pub async fn set_reports_paused(&self, endpoint: &iroh::Endpoint, paused: bool) {
        if self.reports_paused.swap(paused, Ordering::AcqRel) == paused {
            return;
        }
        // A report may run between two changes. It must not find other relays without the home relay.
        let home = home_status(endpoint).map(|(url, ..)| url);
        let mut urls = self.enabled();
        urls.sort_by_key(|url| (Some(url) == home.as_ref()) == paused);
        for url in urls {
            let url = self.current(&url);
            endpoint.insert_relay(url.clone(), self.entry(url)).await;
        }
    }

    /// Lets every later change of the relays resume the network reports.
    pub fn follow_changes(&self) {
        self.pause_held.store(false, Ordering::Release);
    }

    /// Resumes the network reports before the relays change, so that iroh can choose another home relay.
    async fn prepare_change(&self, endpoint: &iroh::Endpoint) {
        if !self.pause_held.load(Ordering::Acquire) {
            self.set_reports_paused(endpoint, false).await;
        }
    }

    /// Allows the relay to be chosen as the home relay.
    pub async fn insert(&self, endpoint: &iroh::Endpoint, url: RelayUrl) {
        self.prepare_change(endpoint).await;
        let current = self.update_entry(&url, |known| {
            known.enabled = true;
            known.current_url.clone()
        });
        let config = self.entry(current.clone());
        endpoint.insert_relay(current, config).await;
    }

    /// Stops the relay from being chosen as the home relay, so that iroh picks another.
    pub async fn remove(&self, endpoint: &iroh::Endpoint, url: &RelayUrl) {
        self.prepare_change(endpoint).await;
        let current = self.update_entry(url, |known| {
            known.enabled = false;
            known.current_url.clone()
        });
        endpoint.remove_relay(&current).await;
    }

    /// Replaces the connection to the relay with a new one.
    pub async fn renew(&self, endpoint: &iroh::Endpoint, url: &RelayUrl) {
        self.prepare_change(endpoint).await;
        let (before, now) = self.update_entry(url, |known| {
            known.renewals += 1;
            let mut now = (*known.current_url).clone();
            now.set_fragment(Some(&known.renewals.to_string()));
            let before = std::mem::replace(&mut known.current_url, now.into());
            (before, known.current_url.clone())
        });
        let config = self.entry(now.clone());
        endpoint.insert_relay(now, config).await;
        endpoint.remove_relay(&before).await;
    }

    /// Removes all relays from a socket that has been replaced.
    pub async fn remove_all(&self, endpoint: &iroh::Endpoint) {
        for url in self.urls() {
            endpoint.remove_relay(&self.current(&url)).await;
        }
    }

    /// Records that the connection to a relay has ended and that the relay accepts no new one.
    pub fn record_lost(&self, url: RelayUrl) {
        lock(&self.lost).insert(url);
    }

    /// Returns and clears the relays that were recorded as lost.
    pub fn take_lost(&self) -> HashSet<RelayUrl> {
        std::mem::take(&mut *lock(&self.lost))
    }

    /// Probes this endpoint through a relay. If that fails, it connects to the other relays, to be reachable there
    /// soon.
    pub async fn probe(&self, core: &Core, url: RelayUrl, limit: Duration) {
        let url = without_fragment(&url);
        let mut others = self.urls();
        others.retain(|other| *other != url);
        let traffic = || traffic(core, &url);
        let reached = self
            .prober
            .probe(&url, others.clone(), limit, traffic)
            .await;
        match core.endpoint() {
            Some(endpoint) if !reached => self.connect_to(&endpoint, others),
            Some(_) => {}
            None => self.prober.disconnect(), // the endpoint has closed meanwhile
        }
    }

    /// Makes iroh connect to these relays, which then stay connected for a minute. iroh connects to a relay only when
    /// it has something to send there, so this dials a random NodeId. Packets for a real one could go to another relay
    /// at which it was seen.
    pub fn connect_to(&self, endpoint: &iroh::Endpoint, urls: Vec<RelayUrl>) {
        for url in urls {
            let transport = TransportAddr::Relay(self.current(&url));
            let dummy = EndpointAddr::from_parts(SecretKey::generate().public(), [transport]);
            let endpoint = endpoint.clone();
            tokio::spawn(async move {
                let _ = tokio::time::timeout(
                    DUMMY_DIAL_TIMEOUT,
                    endpoint.connect(dummy, UNSERVED_ALPN),
                )
                .await;
            });
        }
    }

    /// Returns and clears the result of the last probe.
    pub fn take_probe_result(&self) -> Option<ProbeResult> {
        self.prober.take()
    }
}

/// Returns the packets that the framed connections have received through a relay, and the bytes that the endpoint has
/// passed to its connections to any relay.
fn traffic(core: &Core, url: &RelayUrl) -> (u64, u64) {
    let Some(socket) = core.sockets.current() else {
        return (0, 0);
    };
    let mut received = 0;
    for link in core.links() {
        for path in link.quic.paths().iter() {
            if matches!(path.remote_addr(), TransportAddr::Relay(via) if without_fragment(via) == *url)
            {
                received += path.stats().udp_rx.datagrams;
            }
        }
    }
    (received, socket.iroh.metrics().socket.send_relay.get())
}

/// Returns the home relay's URL, whether it is connected, its last error, and whether it refuses this NodeId.
pub fn home_status(endpoint: &iroh::Endpoint) -> Option<(RelayUrl, bool, Option<String>, bool)> {
    let status = endpoint.home_relay_status().get().into_iter().next()?;
    let denied = status.auth_denied_reason().map(ToOwned::to_owned);
    let error = status.last_error().map(|error| format!("{error:#}"));
    let refused = denied.is_some();
    Some((
        without_fragment(status.url()),
        status.is_connected(),
        denied.or(error),
        refused,
    ))
}
