//! Watches a dial that is not answered, and keeps a finding for each of its addresses and relays.
//!
//! The dial may only be slow, so the findings must cost next to nothing. An address costs one byte of UDP. A relay to
//! which iroh is connected costs nothing, and any other a TCP handshake. TLS and the relay's own handshake follow only
//! after iroh has failed to connect, and their result is reused for minutes.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use iroh::{EndpointAddr, PublicKey, RelayUrl};
use iroh_relay::defaults::DEFAULT_RELAY_QUIC_PORT;
use n0_future::StreamExt;
use rustls::ClientConfig;
use tokio::io::Interest;
use tokio::time::{Instant, sleep, timeout};

use crate::net::addresses::{connect_udp, without_fragment};
use crate::relay::client::{Relays, home_status};
use crate::relay::diagnosis::{self, Pong};
use crate::relay::fault::{Cause, Fault};
use crate::relay::proxy;
use crate::relay::tunnel::{self, Target};
use crate::runtime::inbox::Finding;
use crate::runtime::lock;
use crate::wire::proxy::Variable;

/// The time that a dial has to itself. Most succeed within it.
const FIRST_CHECK: Duration = Duration::from_millis(200);

/// How often iroh's state is read while a dial lasts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The tests of a silent address, and the wait for each. A host sends about one ICMP error a second.
const PORT_TESTS: u32 = 3;
const PORT_TEST_TIME: Duration = Duration::from_millis(1100);

/// How long the result of TLS and of the relay's handshake is reused.
const REUSE_TIME: Duration = Duration::from_secs(300);

/// The most relays for which such a result is kept.
const MAX_CHECKED_RELAYS: usize = 64;

/// A TCP handshake that takes longer shows a slow link, where iroh may fail only because the link is full.
const FAST_CONNECT: Duration = Duration::from_millis(500);

/// A relay that takes longer to connect shows a slow link, on which the peer's handshake takes several times as long.
const SLOW_RELAY_CONNECT: Duration = Duration::from_secs(3);

/// The failures of iroh during one dial after which a relay is checked on a slow link too.
const SLOW_LINK_FAILURES: u64 = 3;

/// The least time that a silent address gets before a dial whose relays all refuse counts as hopeless. It covers QUIC's
/// third attempt. On a slow link it gets three times what the refusal took.
const DIRECT_GRACE: Duration = Duration::from_secs(4);

/// What is known about an address that has not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressFinding {
    /// The network reports no error.
    Silent,
    /// The host reports that no program has the port.
    PortClosed,
    /// A firewall reports that it does not deliver.
    Rejected,
    /// This machine has no route, or its firewall forbids sending.
    NoRoute,
    /// The endpoint has no socket that can send to the address.
    NoSocket,
}

impl AddressFinding {
    /// Returns the name under which Python receives the finding.
    pub fn name(self) -> &'static str {
        match self {
            Self::Silent => "no_reply",
            Self::PortClosed => "port_closed",
            Self::Rejected => "rejected",
            Self::NoRoute => "no_route",
            Self::NoSocket => "no_socket",
        }
    }
}

/// Tests an address from a socket of its own, with one byte that QUIC ignores. `bound` are the endpoint's sockets.
async fn test_address(address: SocketAddr, bound: &[SocketAddr]) -> AddressFinding {
    let address = SocketAddr::new(address.ip().to_canonical(), address.port());
    let test = async {
        let socket = connect_udp(address).await?;
        let reaches = |own: &SocketAddr| {
            own.is_ipv4() == address.is_ipv4()
                && (address.ip().is_loopback() || !own.ip().is_loopback())
        };
        if !bound.iter().any(reaches) {
            return Ok(AddressFinding::NoSocket);
        }
        for _ in 0..PORT_TESTS {
            socket.send(&[0]).await?;
            let _ = timeout(PORT_TEST_TIME, socket.ready(Interest::ERROR)).await;
            match socket.take_error()?.map(|error| error.kind()) {
                Some(ErrorKind::ConnectionRefused) => return Ok(AddressFinding::PortClosed),
                Some(_) => return Ok(AddressFinding::Rejected),
                None => {}
            }
        }
        Ok::<_, io::Error>(AddressFinding::Silent)
    };
    test.await.unwrap_or(AddressFinding::NoRoute)
}

/// The result of every test of one relay, whatever they cost. `broker doctor` asks for it.
#[derive(Debug, Default)]
pub struct RelayTest {
    /// The proxy variable that applies to the relay.
    pub variable: Option<Variable>,
    /// Whether the TCP connection went through the proxy; `None` if there was no connection.
    pub proxied: Option<bool>,
    /// The answer to the ping.
    pub pong: Option<Pong>,
    /// Why the relay cannot be used, if so.
    pub fault: Option<Fault>,
    /// What the network reports for the UDP port of its address discovery; `None` if it has none.
    pub udp_port: Option<AddressFinding>,
}

impl RelayTest {
    /// Tests a relay with the TLS settings and the local addresses of an endpoint.
    pub async fn run(
        url: &RelayUrl,
        relays: &Relays,
        tls: ClientConfig,
        bound: &[SocketAddr],
        limit: Duration,
    ) -> Self {
        let mut test = Self::default();
        let tcp = async {
            let target = diagnosis::target(url)?;
            test.variable = proxy::variable_for(&target);
            let began = Instant::now();
            let ping = timeout(limit, async {
                let routed = proxy::connect(&target).await?;
                test.proxied = Some(routed.proxy.is_some());
                diagnosis::ping(routed, &target, tls).await
            });
            test.pong = Some(ping.await.map_err(|_| Fault::timeout(limit))??);
            // The relay's handshake is longer than a ping, which matters on a slow link.
            let limit = limit + Duration::from_secs(3 * began.elapsed().as_secs());
            let verdict = timeout(limit, relays.prober().verdict(url)).await;
            verdict.map_err(|_| Fault::timeout(limit))?
        };
        let udp = async {
            let target = Target::of(url).filter(|target| target.tls)?;
            let ip = tunnel::resolve(&target.host).next().await?;
            let port = url.port().unwrap_or(DEFAULT_RELAY_QUIC_PORT);
            Some(test_address(SocketAddr::new(ip, port), bound).await)
        };
        let (result, udp_port) = tokio::join!(tcp, udp);
        test.fault = result.err();
        test.udp_port = udp_port;
        test
    }
}

/// What is known about a relay through which the peer has not answered.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RelayFinding {
    /// Nothing has answered yet.
    Connecting,
    /// Its TCP port answers, and no failure is known.
    Handshaking,
    /// It admits this endpoint.
    Works,
    /// The endpoint was bound without relays.
    Unused,
    /// It cannot be used.
    Failed(Fault),
}

#[derive(Debug)]
struct Findings {
    began: Instant,
    addresses: Vec<(SocketAddr, AddressFinding)>,
    /// Each relay with its finding, and how long after the start of the dial that was made.
    relays: Vec<(RelayUrl, RelayFinding, Duration)>,
}

impl Findings {
    fn report(&self, within: Option<Duration>) -> Vec<Finding> {
        let limit = within.map_or(String::new(), |limit| limit.as_secs_f64().to_string());
        let mut report = vec![("unanswered", String::new(), limit)];
        for (address, finding) in &self.addresses {
            report.push((finding.name(), address.to_string(), String::new()));
        }
        for (url, finding, after) in &self.relays {
            let is_late = *after >= SLOW_RELAY_CONNECT && self.began.elapsed() < 4 * *after;
            let (fact, detail) = match finding {
                RelayFinding::Failed(fault) => match fault.cause {
                    Cause::Refused => ("relay_refuses", fault.text.clone()),
                    _ => ("relay_failed", fault.text.clone()),
                },
                RelayFinding::Connecting => ("relay_connecting", String::new()),
                RelayFinding::Handshaking => ("relay_handshaking", String::new()),
                RelayFinding::Works if is_late => ("relay_slow", after.as_secs().to_string()),
                RelayFinding::Works => ("relay_works", String::new()),
                RelayFinding::Unused => ("relay_unused", String::new()),
            };
            report.push((fact, diagnosis::display_url(url), detail));
        }
        report
    }

    /// Returns whether only a change of settings can let the dial succeed: every relay has given its verdict, and no
    /// address shows a sign of a peer that is still starting.
    fn is_hopeless(&self) -> bool {
        let slowest = self.relays.iter().map(|(.., after)| 3 * *after).max();
        let waited = self.began.elapsed() >= DIRECT_GRACE.max(slowest.unwrap_or_default());
        let is_dead = |(_, finding): &(_, AddressFinding)| *finding != AddressFinding::PortClosed;
        let is_final = |(_, finding, _): &(_, RelayFinding, _)| {
            matches!(finding, RelayFinding::Failed(fault)
                if matches!(fault.cause, Cause::Refused | Cause::Certificate))
        };
        waited
            && !self.relays.is_empty()
            && self.relays.iter().all(is_final)
            && self.addresses.iter().all(is_dead)
    }
}

/// When a relay was last checked, and the result.
type Check = (Instant, Result<(), Fault>);

/// The dials of one endpoint that are in progress, and its last costly check of each relay.
#[derive(Debug, Default)]
pub struct Dials {
    running: Mutex<Vec<(PublicKey, Arc<Mutex<Findings>>)>>,
    checked: Mutex<HashMap<RelayUrl, Check>>,
    /// The relays that are being checked, so that the dials of many peers share one check.
    checking: Mutex<HashMap<RelayUrl, Weak<()>>>,
}

impl Dials {
    /// Registers a dial until the returned watch is dropped.
    pub fn watch(&self, addr: &EndpointAddr) -> Watch<'_> {
        let addresses = addr.ip_addrs().map(|one| (*one, AddressFinding::Silent));
        let relays = addr.relay_urls().map(without_fragment);
        let findings = Arc::new(Mutex::new(Findings {
            began: Instant::now(),
            addresses: addresses.collect(),
            relays: relays
                .map(|url| (url, RelayFinding::Connecting, Duration::ZERO))
                .collect(),
        }));
        lock(&self.running).push((addr.id, findings.clone()));
        Watch {
            dials: self,
            findings,
        }
    }

    /// Returns the findings of the newest dial of a peer that is in progress, and whether it is hopeless.
    pub fn progress(&self, peer: &PublicKey) -> Option<(Vec<Finding>, bool)> {
        let running = lock(&self.running);
        let findings = lock(&running.iter().rfind(|(id, _)| id == peer)?.1);
        Some((findings.report(None), findings.is_hopeless()))
    }

    fn remember(&self, url: &RelayUrl, result: Result<(), Fault>) {
        let mut checked = lock(&self.checked);
        if checked.len() >= MAX_CHECKED_RELAYS {
            checked.clear();
        }
        checked.insert(url.clone(), (Instant::now(), result));
    }

    /// Returns the last check of a relay, if it is younger than `max_age`.
    fn recall(&self, url: &RelayUrl, max_age: Duration) -> Option<Result<(), Fault>> {
        let checked = lock(&self.checked);
        let (at, result) = checked.get(url)?;
        (at.elapsed() < max_age).then(|| result.clone())
    }
}

/// The findings of one dial.
#[derive(Debug)]
pub struct Watch<'a> {
    dials: &'a Dials,
    findings: Arc<Mutex<Findings>>,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        lock(&self.dials.running).retain(|(_, other)| !Arc::ptr_eq(other, &self.findings));
    }
}

impl Watch<'_> {
    /// Returns the findings of a dial that nobody has answered, `within` a time limit if that has ended it.
    pub fn report(&self, within: Option<Duration>) -> Vec<Finding> {
        lock(&self.findings).report(within)
    }

    /// Updates the findings, and never returns.
    pub async fn run<T>(&self, socket: &iroh::Endpoint, relays: Option<&Relays>) -> T {
        let failures = failures(socket);
        sleep(FIRST_CHECK).await;
        let (addresses, urls) = {
            let findings = lock(&self.findings);
            (findings.addresses.clone(), findings.relays.clone())
        };
        let bound = &socket.bound_sockets();
        let addresses = addresses.into_iter().enumerate();
        let addresses = addresses.map(|(index, (address, _))| async move {
            let finding = test_address(address, bound).await;
            lock(&self.findings).addresses[index].1 = finding;
        });
        let urls = urls.into_iter().enumerate();
        let urls = urls.map(|(index, (url, ..))| async move {
            match relays {
                None => self.set(index, RelayFinding::Unused),
                Some(relays) => tokio::select! {
                    biased;
                    () = self.follow_home(index, &url, socket) => {}
                    () = self.check(index, &url, socket, relays, failures) => {}
                },
            }
        });
        tokio::join!(n0_future::join_all(addresses), n0_future::join_all(urls));
        std::future::pending().await
    }

    fn set(&self, index: usize, finding: RelayFinding) {
        let mut findings = lock(&self.findings);
        if findings.relays[index].1 != finding {
            findings.relays[index].2 = findings.began.elapsed();
            findings.relays[index].1 = finding;
        }
    }

    fn set_result(&self, index: usize, result: Result<(), Fault>) {
        let finding = result.map_or_else(RelayFinding::Failed, |()| RelayFinding::Works);
        self.set(index, finding);
    }

    /// Copies what iroh knows while the relay is the home relay. It never returns.
    async fn follow_home(&self, index: usize, url: &RelayUrl, socket: &iroh::Endpoint) {
        loop {
            match home_status(socket).filter(|(home, ..)| home == url) {
                Some((_, true, ..)) => {
                    lock(&self.dials.checked).remove(url);
                    self.set_result(index, Ok(()));
                }
                Some((_, _, Some(reason), true)) => {
                    let refusal = Err(Fault::new(Cause::Refused, reason));
                    self.dials.remember(url, refusal.clone());
                    self.set_result(index, refusal);
                }
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks a relay as far as iroh's failures justify. `before` is their number at the start of the dial. It never
    /// returns.
    async fn check(
        &self,
        index: usize,
        url: &RelayUrl,
        socket: &iroh::Endpoint,
        relays: &Relays,
        before: u64,
    ) {
        let is_home = || home_status(socket).is_some_and(|(home, up, ..)| up && home == *url);
        let mut connect_time = None;
        loop {
            if is_home() {
                connect_time = None;
            } else if let Some(took) = connect_time {
                let failed = failures(socket) - before;
                // Between its attempts iroh waits for up to 16 s, so an earlier failure counts too.
                let is_failing = failed > 0 || (before > 0 && !has_other_connection(socket));
                if is_failing && (took < FAST_CONNECT || failed >= SLOW_LINK_FAILURES) {
                    let result = self.check_fully(url, relays).await;
                    if let Some(result) = result.filter(|_| !is_home()) {
                        self.set_result(index, result);
                    }
                } else if failed == 0 && has_other_connection(socket) {
                    self.set_result(index, Ok(()));
                }
            } else {
                let began = Instant::now();
                let connect = async { proxy::connect(&diagnosis::target(url)?).await };
                match connect.await.map(drop) {
                    _ if is_home() => {}
                    Ok(()) => {
                        connect_time = Some(began.elapsed());
                        match self.dials.recall(url, Duration::MAX) {
                            Some(Err(fault)) if !has_other_connection(socket) => {
                                self.set_result(index, Err(fault));
                            }
                            _ => self.set(index, RelayFinding::Handshaking),
                        }
                    }
                    Err(fault) => {
                        lock(&self.dials.checked).remove(url);
                        self.set_result(index, Err(fault));
                        return std::future::pending().await;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the verdict of TLS and of the relay's handshake, from an earlier check if there is a recent one. Returns
    /// `None` while another dial is checking.
    async fn check_fully(&self, url: &RelayUrl, relays: &Relays) -> Option<Result<(), Fault>> {
        if let Some(result) = self.dials.recall(url, REUSE_TIME) {
            return Some(result);
        }
        let turn = Arc::new(());
        {
            let mut checking = lock(&self.dials.checking);
            checking.retain(|_, other| other.strong_count() > 0);
            if checking.contains_key(url) {
                return None;
            }
            checking.insert(url.clone(), Arc::downgrade(&turn));
        }
        let result = relays.prober().verdict(url).await;
        self.dials.remember(url, result.clone());
        Some(result)
    }
}

/// Returns how often iroh has failed to connect to any relay.
fn failures(socket: &iroh::Endpoint) -> u64 {
    socket.metrics().socket.relay_conns_failed.get()
}

/// Returns whether iroh is connected to a relay other than the home relay. It does not say to which.
fn has_other_connection(socket: &iroh::Endpoint) -> bool {
    let metrics = &socket.metrics().socket;
    let at_home = home_status(socket).is_some_and(|(_, connected, ..)| connected);
    metrics.relay_conns_success.get() > metrics.relay_conns_closed.get() + u64::from(at_home)
}
