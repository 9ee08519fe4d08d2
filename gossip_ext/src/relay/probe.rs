//! Tests whether this endpoint is reachable through a relay. A second endpoint, the prober, dials it with that relay as
//! its only path. The prober never shares the relay connection under test, so it sees what a peer would see. Python
//! decides what to do with the result.
//!
//! The prober's key is derived from its owner's. A relay with an allow list admits the prober if it presents a token
//! signed by the owner (`access.rs`).

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use iroh::endpoint::{Connection, presets};
use iroh::protocol::{AcceptError, ProtocolHandler};
use iroh::{
    EndpointAddr, NetReportConfig, PublicKey, RelayConfig, RelayMap, RelayMode, RelayUrl,
    SecretKey, TransportAddr,
};
use tokio::time::{Instant, timeout};

use crate::relay::fault::{Cause, Fault};
use crate::relay::tls::TrustRoots;
use crate::relay::{diagnosis, dns, proxy};
use crate::runtime::error::{Error, Result};
use crate::wire::alpn::PROBE_ALPN;
use crate::wire::token;

/// The time allowed for diagnosing a relay after a failed probe.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the probed endpoint waits for the prober to close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a probe.
#[derive(Debug, Clone)]
pub struct ProbeResult {
    /// One of `ok`, `unreachable` (the relay itself is down), `silent` (the relay is up but does not reach this
    /// endpoint) and `refused` (the relay does not admit the prober, so nothing is known).
    pub kind: &'static str,
    /// The probe's duration in seconds.
    pub seconds: f64,
    /// The reason for a failure; empty on success.
    pub message: String,
}

/// The second endpoint that probes its owner through relays.
#[derive(Debug)]
pub struct Prober {
    owner: PublicKey,
    secret: SecretKey,
    token: String,
    trust_roots: TrustRoots,
    endpoint: tokio::sync::Mutex<Option<iroh::Endpoint>>,
    result: Mutex<Option<ProbeResult>>,
}

impl Prober {
    /// Creates the prober of the endpoint with this key.
    pub fn new(owner: &SecretKey, trust_roots: TrustRoots) -> Self {
        let secret = token::prober(owner);
        Self {
            owner: owner.public(),
            token: token::vouch(owner, &secret.public()),
            secret,
            trust_roots,
            endpoint: tokio::sync::Mutex::default(),
            result: Mutex::default(),
        }
    }

    /// Returns the prober's NodeId.
    pub fn id(&self) -> PublicKey {
        self.secret.public()
    }

    /// Returns and clears the result of the last probe.
    pub fn take(&self) -> Option<ProbeResult> {
        let mut result = self.result.lock().unwrap_or_else(PoisonError::into_inner);
        result.take()
    }

    /// Dials the owner through this relay, and stores the result. Returns whether the dial succeeded.
    pub async fn probe(self: Arc<Self>, url: RelayUrl, limit: Duration) -> bool {
        let began = Instant::now();
        let (kind, message) = match self.dial_owner(&url, limit).await {
            Ok(()) => ("ok", String::new()),
            Err(dial_error) => {
                self.reset().await;
                self.diagnose(&url, dial_error).await
            }
        };
        let probed = ProbeResult {
            kind,
            seconds: began.elapsed().as_secs_f64(),
            message,
        };
        let mut result = self.result.lock().unwrap_or_else(PoisonError::into_inner);
        *result = Some(probed);
        kind == "ok"
    }

    async fn dial_owner(&self, url: &RelayUrl, limit: Duration) -> std::result::Result<(), String> {
        let endpoint = match self.endpoint().await {
            Ok(endpoint) => endpoint,
            Err(error) => return Err(format!("the probe could not be started: {error:?}")),
        };
        let config = RelayConfig::new(url.clone(), None).with_auth_token(self.token.clone());
        endpoint.insert_relay(url.clone(), Arc::new(config)).await;
        let owner = EndpointAddr::from_parts(self.owner, [TransportAddr::Relay(url.clone())]);
        match timeout(limit, endpoint.connect(owner, PROBE_ALPN)).await {
            Ok(Ok(connection)) => {
                connection.close(0_u8.into(), b"there");
                Ok(())
            }
            Ok(Err(error)) => Err(format!("{error:#}")),
            Err(_) => Err(format!("no answer in {} s", limit.as_secs_f64())),
        }
    }

    async fn endpoint(&self) -> Result<iroh::Endpoint> {
        let mut endpoint = self.endpoint.lock().await;
        if let Some(endpoint) = &*endpoint {
            return Ok(endpoint.clone());
        }
        let made = proxy::configure(iroh::Endpoint::builder(presets::Minimal))
            .secret_key(self.secret.clone())
            .clear_ip_transports()
            .relay_mode(RelayMode::Custom(RelayMap::empty()))
            .net_report_config(NetReportConfig::minimal())
            .portmapper_config(iroh::endpoint::PortmapperConfig::Disabled)
            .dns_resolver(dns::resolver())
            .ca_tls_config(self.trust_roots.config())
            .bind()
            .await
            .map_err(|error| Error::Bind(format!("{error:#}")))?;
        Ok(endpoint.insert(made).clone())
    }

    /// Closes the prober's endpoint, so that the next probe starts afresh. A stuck prober must not make its owner look
    /// unreachable.
    pub async fn reset(&self) {
        if let Some(endpoint) = self.endpoint.lock().await.take() {
            tokio::spawn(async move { endpoint.close().await });
        }
    }

    /// Returns whether a relay admits the owner, without disturbing the owner's connection. The caller sets the deadline.
    pub async fn verdict(&self, url: &RelayUrl) -> std::result::Result<(), Fault> {
        let token = Some(self.token.clone());
        let client = diagnosis::connect(url, &self.secret, token, &self.trust_roots).await;
        client.map(drop)
    }

    async fn quick_verdict(&self, url: &RelayUrl) -> std::result::Result<(), Fault> {
        let verdict = timeout(DIAGNOSIS_TIMEOUT, self.verdict(url)).await;
        verdict.unwrap_or_else(|_| Err(Fault::timeout(DIAGNOSIS_TIMEOUT)))
    }

    /// Describes why a relay cannot be used. Returns `None` if the relay works. The text also serves as a close reason.
    pub async fn diagnose_failure(&self, url: &RelayUrl) -> Option<String> {
        let fault = self.quick_verdict(url).await.err()?;
        Some(diagnosis::describe(url, &fault))
    }

    /// Connects to a relay directly, without an endpoint, and returns the kind of failure and a message.
    async fn diagnose(&self, url: &RelayUrl, dial_error: String) -> (&'static str, String) {
        match self.quick_verdict(url).await {
            Ok(()) => ("silent", dial_error),
            Err(fault) if fault.cause == Cause::Refused => ("refused", fault.text),
            Err(fault) => ("unreachable", fault.text),
        }
    }
}

/// The handler that accepts probe connections.
#[derive(Debug)]
pub struct ProbeHandler;

impl ProtocolHandler for ProbeHandler {
    async fn accept(&self, connection: Connection) -> std::result::Result<(), AcceptError> {
        // The handshake has already answered the probe. Let the prober close first.
        let _ = timeout(CLOSE_TIMEOUT, connection.closed()).await;
        Ok(())
    }
}
