//! The relay client of an endpoint: the relays that it may use, their renewal, and probes through them.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::{
    EndpointAddr, NetReportConfig, RelayConfig, RelayMap, RelayUrl, SecretKey, TransportAddr,
    Watcher,
};
use iroh_relay::RelayQuicConfig;
use iroh_relay::defaults::DEFAULT_RELAY_QUIC_PORT;

use crate::net::addresses::without_fragment;
use crate::relay::probe::{ProbeResult, Prober};
use crate::relay::tls::TrustRoots;
use crate::wire::alpn::PROBE_ALPN;

/// How long the dummy dial lasts that makes iroh connect to a relay. It only has to send one packet.
const DUMMY_DIAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the configuration of iroh's network reports. Relay latency is also measured over HTTPS, the only option
/// where UDP is blocked. There is no check for a captive portal.
pub fn net_report_config() -> NetReportConfig {
    let mut config = NetReportConfig::minimal();
    config.https_probes = true;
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
    /// The relays that were lost, until Python takes them.
    lost: Mutex<HashSet<RelayUrl>>,
    /// The result of the last socket replacement (the error, if any), until Python takes it.
    rebuild_result: Mutex<Option<Option<String>>>,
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
            lost: Mutex::default(),
            rebuild_result: Mutex::default(),
        }
    }

    /// Returns iroh's configuration for a relay. A relay without TLS has no QUIC address discovery.
    fn config(&self, url: RelayUrl) -> Arc<RelayConfig> {
        let own = || url.port().unwrap_or(DEFAULT_RELAY_QUIC_PORT);
        let port = (url.scheme() == "https").then(|| self.quic_port.unwrap_or_else(own));
        Arc::new(RelayConfig::new(url, port.map(RelayQuicConfig::new)))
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

    /// Returns the enabled relays in the form that iroh's builder takes.
    pub fn map(&self) -> RelayMap {
        let known = lock(&self.known);
        let enabled = known.values().filter(|known| known.enabled);
        enabled
            .map(|known| self.config(known.current_url.clone()))
            .collect()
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

    /// Allows the relay to be chosen as the home relay.
    pub async fn insert(&self, endpoint: &iroh::Endpoint, url: RelayUrl) {
        let current = self.update_entry(&url, |known| {
            known.enabled = true;
            known.current_url.clone()
        });
        let config = self.config(current.clone());
        endpoint.insert_relay(current, config).await;
    }

    /// Stops the relay from being chosen as the home relay, so that iroh picks another.
    pub async fn remove(&self, endpoint: &iroh::Endpoint, url: &RelayUrl) {
        let current = self.update_entry(url, |known| {
            known.enabled = false;
            known.current_url.clone()
        });
        endpoint.remove_relay(&current).await;
    }

    /// Replaces the connection to the relay with a new one.
    pub async fn renew(&self, endpoint: &iroh::Endpoint, url: &RelayUrl) {
        let (before, now) = self.update_entry(url, |known| {
            known.renewals += 1;
            let mut now = (*known.current_url).clone();
            now.set_fragment(Some(&known.renewals.to_string()));
            let before = std::mem::replace(&mut known.current_url, now.into());
            (before, known.current_url.clone())
        });
        let config = self.config(now.clone());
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

    /// Records the result of a socket replacement: `None` for success, or the error.
    pub fn set_rebuild_result(&self, error: Option<String>) {
        *lock(&self.rebuild_result) = Some(error);
    }

    /// Returns and clears the result of the last socket replacement.
    pub fn take_rebuild_result(&self) -> Option<Option<String>> {
        lock(&self.rebuild_result).take()
    }

    /// Describes what is wrong with any of these relays, as far as that can be found out within two seconds.
    pub async fn diagnose_failure(
        &self,
        endpoint: &iroh::Endpoint,
        urls: Vec<RelayUrl>,
    ) -> Option<String> {
        let connected = home_status(endpoint).filter(|(_, connected, ..)| *connected);
        let home = connected.map(|(url, ..)| url);
        // The connected home relay evidently works.
        let others = urls.iter().filter(|url| Some(*url) != home.as_ref());
        let asked = others.map(|url| self.prober.diagnose_failure(url));
        let found = n0_future::join_all(asked).await;
        let found: Vec<_> = found.into_iter().flatten().collect();
        (!found.is_empty()).then(|| found.join("; "))
    }

    /// Probes this endpoint through a relay. If that fails, it connects to the other relays, to be reachable there
    /// soon.
    pub async fn probe(&self, endpoint: &iroh::Endpoint, url: RelayUrl, limit: Duration) {
        let url = without_fragment(&url);
        if !self.prober.clone().probe(url.clone(), limit).await {
            let others = self.urls().into_iter().filter(|other| *other != url);
            self.connect_to(endpoint, others.collect());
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
                let _ =
                    tokio::time::timeout(DUMMY_DIAL_TIMEOUT, endpoint.connect(dummy, PROBE_ALPN))
                        .await;
            });
        }
    }

    /// Returns and clears the result of the last probe.
    pub fn take_probe_result(&self) -> Option<ProbeResult> {
        self.prober.take()
    }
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
