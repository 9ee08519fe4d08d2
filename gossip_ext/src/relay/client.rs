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

use crate::net::addresses::plain;
use crate::relay::probe::{Probed, Prober};
use crate::relay::tls::Authorities;
use crate::wire::alpn::PROBE;

/// How long the dummy dial lasts that makes iroh connect to a relay. It only has to send one packet.
const TOUCH: Duration = Duration::from_millis(500);

/// Returns the configuration of iroh's network reports. Relay latency is also measured over HTTPS, the only option
/// where UDP is blocked. There is no check for a captive portal.
pub fn reports() -> NetReportConfig {
    let mut config = NetReportConfig::minimal();
    config.https_probes = true;
    config
}

/// The relays of one endpoint. iroh keeps one connection per URL and cannot be told to reconnect. To force a new
/// connection, the relay is registered again under its URL with a new fragment, which is never sent.
#[derive(Debug)]
pub struct Relays {
    prober: Arc<Prober>,
    /// The UDP port of the relays' QUIC address discovery. `None` uses the URL's port, so that our own relay needs only
    /// one port, or iroh's default if the URL has none.
    quic_port: Option<u16>,
    /// The relays by their URL without a fragment.
    known: Mutex<HashMap<RelayUrl, Known>>,
    /// Serialises changes to iroh's relay configuration, so that each is applied completely to one socket.
    turn: tokio::sync::Mutex<()>,
    /// The relays that were lost, until Python takes them.
    lost: Mutex<HashSet<RelayUrl>>,
    /// The result of the last socket replacement (the error, if any), until Python takes it.
    made: Mutex<Option<Option<String>>>,
}

#[derive(Debug)]
struct Known {
    /// The URL, with its fragment, under which iroh currently knows the relay.
    spelled: RelayUrl,
    renewals: u64,
    /// Whether the relay may be chosen as the home relay.
    chosen: bool,
}

impl Known {
    fn new(url: RelayUrl) -> Self {
        Self {
            spelled: url,
            renewals: 0,
            chosen: true,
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
        authorities: Authorities,
        urls: &[RelayUrl],
        quic_port: Option<u16>,
    ) -> Self {
        let urls = urls.iter().map(plain);
        Self {
            quic_port,
            prober: Arc::new(Prober::new(secret, authorities)),
            known: Mutex::new(urls.map(|url| (url.clone(), Known::new(url))).collect()),
            turn: tokio::sync::Mutex::default(),
            lost: Mutex::default(),
            made: Mutex::default(),
        }
    }

    /// Returns iroh's configuration for a relay. A relay without TLS has no QUIC address discovery.
    fn config(&self, url: RelayUrl) -> Arc<RelayConfig> {
        let own = || url.port().unwrap_or(DEFAULT_RELAY_QUIC_PORT);
        let port = (url.scheme() == "https").then(|| self.quic_port.unwrap_or_else(own));
        Arc::new(RelayConfig::new(url, port.map(RelayQuicConfig::new)))
    }

    /// Acquires the lock that serialises changes to the relay configuration.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Returns the URLs of all relays, without fragments.
    pub fn urls(&self) -> Vec<RelayUrl> {
        lock(&self.known).keys().cloned().collect()
    }

    /// Returns the URLs of the relays that may be chosen as the home relay.
    pub fn chosen(&self) -> Vec<RelayUrl> {
        let known = lock(&self.known);
        let chosen = known.iter().filter(|(_, known)| known.chosen);
        chosen.map(|(url, _)| url.clone()).collect()
    }

    /// Returns the enabled relays in the form that iroh's builder takes.
    pub fn map(&self) -> RelayMap {
        let known = lock(&self.known);
        let chosen = known.values().filter(|known| known.chosen);
        chosen
            .map(|known| self.config(known.spelled.clone()))
            .collect()
    }

    /// Returns the prober.
    pub fn prober(&self) -> &Arc<Prober> {
        &self.prober
    }

    fn current(&self, url: &RelayUrl) -> RelayUrl {
        let url = plain(url);
        let known = lock(&self.known);
        known.get(&url).map_or(url, |known| known.spelled.clone())
    }

    /// Rewrites the relay URLs of an address to those under which iroh currently knows the relays.
    pub fn translate(&self, addr: EndpointAddr) -> EndpointAddr {
        let places = addr.addrs.into_iter().map(|place| match place {
            TransportAddr::Relay(url) => TransportAddr::Relay(self.current(&url)),
            other => other,
        });
        EndpointAddr::from_parts(addr.id, places.collect::<Vec<_>>())
    }

    fn choose<T>(&self, url: &RelayUrl, change: impl FnOnce(&mut Known) -> T) -> T {
        let mut known = lock(&self.known);
        let url = plain(url);
        change(known.entry(url.clone()).or_insert_with(|| Known::new(url)))
    }

    /// Allows the relay to be chosen as the home relay.
    pub async fn insert(&self, endpoint: &iroh::Endpoint, url: RelayUrl) {
        let current = self.choose(&url, |known| {
            known.chosen = true;
            known.spelled.clone()
        });
        let config = self.config(current.clone());
        endpoint.insert_relay(current, config).await;
    }

    /// Stops the relay from being chosen as the home relay, so that iroh picks another.
    pub async fn remove(&self, endpoint: &iroh::Endpoint, url: &RelayUrl) {
        let current = self.choose(url, |known| {
            known.chosen = false;
            known.spelled.clone()
        });
        endpoint.remove_relay(&current).await;
    }

    /// Replaces the connection to the relay with a new one.
    pub async fn renew(&self, endpoint: &iroh::Endpoint, url: &RelayUrl) {
        let (before, now) = self.choose(url, |known| {
            known.renewals += 1;
            let mut now = (*plain(url)).clone();
            now.set_fragment(Some(&known.renewals.to_string()));
            let before = std::mem::replace(&mut known.spelled, now.into());
            (before, known.spelled.clone())
        });
        let config = self.config(now.clone());
        endpoint.insert_relay(now, config).await;
        endpoint.remove_relay(&before).await;
    }

    /// Removes all relays from a socket that has been replaced.
    pub async fn leave(&self, endpoint: &iroh::Endpoint) {
        for url in self.urls() {
            endpoint.remove_relay(&self.current(&url)).await;
        }
    }

    /// Records that the connection to a relay has ended and that the relay accepts no new one.
    pub fn lose(&self, url: RelayUrl) {
        lock(&self.lost).insert(url);
    }

    /// Returns and clears the relays that were recorded as lost.
    pub fn lost(&self) -> HashSet<RelayUrl> {
        std::mem::take(&mut *lock(&self.lost))
    }

    /// Records the result of a socket replacement: `None` for success, or the error.
    pub fn made(&self, error: Option<String>) {
        *lock(&self.made) = Some(error);
    }

    /// Returns and clears the result of the last socket replacement.
    pub fn rebuilt(&self) -> Option<Option<String>> {
        lock(&self.made).take()
    }

    /// Describes what is wrong with any of these relays, as far as that can be found out within two seconds.
    pub async fn why(&self, endpoint: &iroh::Endpoint, urls: Vec<RelayUrl>) -> Option<String> {
        let connected = home(endpoint).filter(|(_, connected, ..)| *connected);
        let home = connected.map(|(url, ..)| url);
        // The connected home relay evidently works.
        let others = urls.iter().filter(|url| Some(*url) != home.as_ref());
        let asked = others.map(|url| self.prober.why(url));
        let found = n0_future::join_all(asked).await;
        let found: Vec<_> = found.into_iter().flatten().collect();
        (!found.is_empty()).then(|| found.join("; "))
    }

    /// Probes this endpoint through a relay. If that fails, it connects to the other relays, to be reachable there
    /// soon.
    pub async fn probe(&self, endpoint: &iroh::Endpoint, url: RelayUrl, limit: Duration) {
        let url = plain(&url);
        if !self.prober.clone().probe(url.clone(), limit).await {
            let others = self.urls().into_iter().filter(|other| *other != url);
            self.touch(endpoint, others.collect());
        }
    }

    /// Makes iroh connect to these relays, which then stay connected for a minute. iroh connects to a relay only when
    /// it has something to send there, so this dials a random NodeId. Packets for a real one could go to another relay
    /// at which it was seen.
    pub fn touch(&self, endpoint: &iroh::Endpoint, urls: Vec<RelayUrl>) {
        for url in urls {
            let place = TransportAddr::Relay(self.current(&url));
            let nobody = EndpointAddr::from_parts(SecretKey::generate().public(), [place]);
            let endpoint = endpoint.clone();
            tokio::spawn(async move {
                let _ = tokio::time::timeout(TOUCH, endpoint.connect(nobody, PROBE)).await;
            });
        }
    }

    /// Returns and clears the result of the last probe.
    pub fn probed(&self) -> Option<Probed> {
        self.prober.take()
    }
}

/// Returns the home relay's URL, whether it is connected, its last error, and whether it refuses this NodeId.
pub fn home(endpoint: &iroh::Endpoint) -> Option<(RelayUrl, bool, Option<String>, bool)> {
    let status = endpoint.home_relay_status().get().into_iter().next()?;
    let denied = status.auth_denied_reason().map(ToOwned::to_owned);
    let error = status.last_error().map(|error| format!("{error:#}"));
    let refused = denied.is_some();
    Some((
        plain(status.url()),
        status.is_connected(),
        denied.or(error),
        refused,
    ))
}
