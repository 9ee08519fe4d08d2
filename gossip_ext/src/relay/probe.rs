//! Tests whether this endpoint is reachable through a relay. A second client of the relay, the prober, sends it a
//! packet and waits for the reply (`echo.rs`). The prober never shares the relay connection under test, so it sees what
//! a peer would see. Python decides what to do with the result.
//!
//! The prober's key is derived from its owner's. A relay with an allow list admits the prober if it presents a token
//! signed by the owner (`access.rs`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use iroh::{PublicKey, RelayUrl, SecretKey};
use iroh_relay::client::Client;
use n0_future::task::AbortOnDropHandle;
use n0_future::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout};

use crate::relay::credentials::Credentials;
use crate::relay::fault::{Cause, Fault};
use crate::relay::tls::TrustRoots;
use crate::relay::{diagnosis, echo};
use crate::runtime::lock;
use crate::wire::token;

/// The time allowed for diagnosing a relay.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest time between two probes that share a connection. A relay pings a client after 15 s without traffic, and
/// the prober reads its connection only during a probe.
const MAX_CONNECTION_IDLE: Duration = Duration::from_secs(12);

/// The share of a probe's time within which another relay must accept a connection to count as working. It is less than
/// the probed relay gets, so that a slow or returning link does not make one of two equal relays look dead.
const OTHER_RELAY_SHARE: f64 = 0.75;

/// The kind of a failure, as in [`ProbeResult::kind`], and its reason.
type Failure = (&'static str, String);

/// The result of a probe.
#[derive(Debug, Clone)]
pub struct ProbeResult {
    /// One of `ok`, `unreachable` (the relay is down, and another is up), `offline` (no relay can be reached, which may
    /// be the fault of this machine's link), `silent` (the relay is up but does not reach this endpoint) and `refused`
    /// (the relay does not admit the prober, so nothing is known).
    pub kind: &'static str,
    /// The probe's duration in seconds.
    pub seconds: f64,
    /// The reason for a failure; empty on success.
    pub message: String,
}

/// The connection that the last probe left open.
#[derive(Debug)]
struct IdleConnection {
    url: RelayUrl,
    client: Client,
    since: Instant,
}

/// A key, and the token with which the owner vouches for it.
#[derive(Debug)]
struct Guest {
    secret: SecretKey,
    token: String,
}

/// The relay client that probes its owner.
#[derive(Debug)]
pub struct Prober {
    owner: PublicKey,
    prober: Guest,
    knocker: Guest,
    credentials: Arc<Credentials>,
    trust_roots: TrustRoots,
    idle: Mutex<Option<IdleConnection>>,
    result: Mutex<Option<ProbeResult>>,
}

impl Prober {
    /// Creates the prober of the endpoint with this key.
    pub fn new(owner: &SecretKey, trust_roots: TrustRoots) -> Self {
        let guest = |secret: SecretKey| Guest {
            token: token::vouch(owner, &secret.public()),
            secret,
        };
        Self {
            owner: owner.public(),
            credentials: Arc::new(Credentials::new(owner.public())),
            prober: guest(token::prober(owner)),
            knocker: guest(token::knocker(owner)),
            trust_roots,
            idle: Mutex::default(),
            result: Mutex::default(),
        }
    }

    /// Returns the owner's credentials, on which the prober is admitted too.
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    /// Returns and clears the result of the last probe.
    pub fn take(&self) -> Option<ProbeResult> {
        let mut result = lock(&self.result);
        result.take()
    }

    /// Probes the owner through a relay, and stores the result. Returns whether the probe succeeded.
    ///
    /// `limit` applies to connecting and to the reply separately. `others` are the owner's other relays. `traffic`
    /// returns the owner's counters of what it has received through this relay, and of what it has sent through any.
    pub async fn probe(
        self: &Arc<Self>,
        url: &RelayUrl,
        others: Vec<RelayUrl>,
        limit: Duration,
        traffic: impl Fn() -> (u64, u64),
    ) -> bool {
        let began = Instant::now();
        let outcome = self.test(url, others, limit, &traffic).await;
        let (kind, message) = outcome.err().unwrap_or(("ok", String::new()));
        let probed = ProbeResult {
            kind,
            seconds: began.elapsed().as_secs_f64(),
            message,
        };
        let mut result = lock(&self.result);
        *result = Some(probed);
        kind == "ok"
    }

    async fn test(
        self: &Arc<Self>,
        url: &RelayUrl,
        others: Vec<RelayUrl>,
        limit: Duration,
        traffic: &impl Fn() -> (u64, u64),
    ) -> Result<(), Failure> {
        let silent = || {
            (
                "silent",
                format!("no answer in {:.1} s", limit.as_secs_f64()),
            )
        };
        let idle = self.replace_idle(None);
        let idle =
            idle.filter(|idle| idle.url == *url && idle.since.elapsed() < MAX_CONNECTION_IDLE);
        let mut timed_out = false;
        if let Some(IdleConnection { mut client, .. }) = idle {
            match self.reaches_owner(&mut client, limit, traffic).await {
                Some(true) => {
                    self.keep(url, client);
                    return Ok(());
                }
                Some(false) => {}
                None => timed_out = true,
            }
        }
        // A new connection shows whether the relay is up. It also replaces one that is dead only for the prober.
        let any_other = self
            .clone()
            .any_answers(others, limit.mul_f64(OTHER_RELAY_SHARE));
        let any_other = AbortOnDropHandle::new(tokio::spawn(any_other));
        let mut client = match self.connect(url, limit).await {
            Ok(client) => client,
            Err(fault) if fault.cause == Cause::Refused => return Err(("refused", fault.text)),
            Err(fault) => {
                let online = any_other.await.unwrap_or(false);
                return Err((if online { "unreachable" } else { "offline" }, fault.text));
            }
        };
        drop(any_other);
        let reached =
            !timed_out && self.reaches_owner(&mut client, limit, traffic).await == Some(true);
        self.keep(url, client);
        reached.then_some(()).ok_or_else(silent)
    }

    /// Returns `Some(true)` if packets reach the owner, `Some(false)` if the connection ends, and `None` after `limit`.
    ///
    /// The reply may wait behind a backlog of relayed data. It is not needed if, in the second half of the time, peers'
    /// packets arrived through the relay and the owner's own were taken from its queue.
    async fn reaches_owner(
        &self,
        client: &mut Client,
        limit: Duration,
        traffic: &impl Fn() -> (u64, u64),
    ) -> Option<bool> {
        let is_busy = async {
            sleep(limit / 2).await;
            let before = traffic();
            sleep(limit / 2).await;
            let after = traffic();
            after.0 > before.0 && after.1 > before.1
        };
        tokio::select! {
            biased;
            answered = echo::exchange(client, self.owner) => Some(answered),
            busy = is_busy => busy.then_some(true),
        }
    }

    /// Returns whether any of these relays admits or refuses the prober within `limit`.
    async fn any_answers(self: Arc<Self>, urls: Vec<RelayUrl>, limit: Duration) -> bool {
        let attempts = urls.iter().map(async |url| {
            let fault = self.connect(url, limit).await.err();
            fault.is_none_or(|fault| fault.cause == Cause::Refused)
        });
        any(attempts.collect()).await
    }

    fn keep(&self, url: &RelayUrl, client: Client) {
        let (url, since) = (url.clone(), Instant::now());
        self.replace_idle(Some(IdleConnection { url, client, since }));
    }

    fn replace_idle(&self, new: Option<IdleConnection>) -> Option<IdleConnection> {
        let mut idle = lock(&self.idle);
        std::mem::replace(&mut idle, new)
    }

    /// Closes the prober's connection.
    pub fn disconnect(&self) {
        self.replace_idle(None);
    }

    /// Returns whether a relay admits the owner, without disturbing the owner's connection. It has no deadline.
    pub async fn verdict(&self, url: &RelayUrl) -> Result<(), Fault> {
        self.log_in(url).await.map(drop)
    }

    /// Describes why a relay cannot be used. Returns `None` if the relay works. The text also serves as a close reason.
    pub async fn diagnose_failure(&self, url: &RelayUrl) -> Option<String> {
        let fault = self.connect(url, DIAGNOSIS_TIMEOUT).await.err()?;
        Some(diagnosis::describe(url, &fault))
    }

    async fn connect(&self, url: &RelayUrl, limit: Duration) -> Result<Client, Fault> {
        let client = timeout(limit, self.log_in(url)).await;
        client.unwrap_or_else(|_| Err(Fault::timeout(limit)))
    }

    async fn log_in(&self, url: &RelayUrl) -> Result<Client, Fault> {
        self.log_in_as(&self.prober, url).await
    }

    /// Connects to a relay for knocks at other endpoints. They have a key of their own, because a relay delivers to only
    /// one connection of a key, and a probe must get its answer.
    pub async fn log_in_to_knock(&self, url: &RelayUrl) -> Result<Client, Fault> {
        self.log_in_as(&self.knocker, url).await
    }

    async fn log_in_as(&self, guest: &Guest, url: &RelayUrl) -> Result<Client, Fault> {
        let token = Some(self.credentials.guest_token(&guest.token));
        diagnosis::connect(url, &guest.secret, token, &self.trust_roots).await
    }
}

/// Runs the attempts together, and returns `true` as soon as one does.
async fn any(mut attempts: FuturesUnordered<impl Future<Output = bool>>) -> bool {
    while let Some(succeeded) = attempts.next().await {
        if succeeded {
            return true;
        }
    }
    false
}
