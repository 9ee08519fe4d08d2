//! The relay server: the `iroh-relay` crate's server with a replaceable certificate and access control.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::task::{Context, Waker};
use std::time::Duration;

use iroh::PublicKey;
use iroh_relay::defaults::{DEFAULT_HTTPS_PORT, DEFAULT_RELAY_QUIC_PORT};
use iroh_relay::server::{
    CertConfig, QuicConfig, RelayConfig, Server, ServerConfig, TlsConfig, http_server,
};
use n0_future::task::AbortOnDropHandle;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::net::crypto::server_provider;
use crate::relay::access::Gate;
use crate::relay::listener;
use crate::relay::refusal::Refusal;
use crate::relay::tls::certificates;
use crate::runtime::closing::Closing;
use crate::runtime::counters::Counter;
use crate::runtime::error::{Error, Result};
use crate::runtime::executor;
use crate::runtime::lock;
use crate::runtime::panics::{PanicWatch, Place};
use crate::runtime::process::OwningProcess;

/// How many ports are tried to find one that is free for both TCP and UDP.
const FREE_PORT_ATTEMPTS: usize = 16;

/// A certificate chain and its key, which may be replaced while the relay runs.
#[derive(Debug)]
struct Certificate(RwLock<Arc<CertifiedKey>>);

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Place::Handshake.pass();
        let key = self.0.read().unwrap_or_else(PoisonError::into_inner);
        Some(key.clone())
    }
}

fn load_certificate(cert: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>> {
    let chain = certificates(cert).map_err(|error| prefixed("tls_cert", error))?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| {
        Error::Value(format!(
            "tls_key: the file contains no PEM private key ({error})"
        ))
    })?;
    CertifiedKey::from_der(chain, key, &server_provider())
        .map(Arc::new)
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                Error::value("tls_key: the key does not belong to the certificate")
            }
            other => Error::Value(format!("tls_key: {other}")),
        })
}

fn prefixed(name: &str, error: Error) -> Error {
    match error {
        Error::Value(text) => Error::Value(format!("{name}: {text}")),
        other => other,
    }
}

fn tls(certificate: Arc<Certificate>) -> Result<rustls::ServerConfig> {
    let provider = server_provider();
    Ok(rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(Error::value)?
        .with_no_client_auth()
        .with_cert_resolver(certificate))
}

/// Returns the UDP port of address discovery. It equals the HTTPS port, so that only one port number must be opened. A
/// URL cannot name port 443 explicitly, so in that case it is iroh's default, which clients use for a URL without a
/// port.
fn quic_port(https: u16) -> u16 {
    match https {
        DEFAULT_HTTPS_PORT => DEFAULT_RELAY_QUIC_PORT,
        port => port,
    }
}

/// Returns the settings of `iroh-relay`'s server for a relay at this address. That server insists on listeners of its
/// own, for the relay and for captive portal checks. Nothing uses those, so they stay on loopback.
fn config(bind: SocketAddr, access: Arc<Gate>, tls: Option<rustls::ServerConfig>) -> ServerConfig {
    let unused = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut config = ServerConfig::default();
    let mut relay = RelayConfig::new(unused);
    if let Some(server_config) = tls {
        relay.tls = Some(TlsConfig::new(unused, CertConfig::Manual { server_config }));
        let quic = SocketAddr::new(bind.ip(), quic_port(bind.port()));
        config.quic = Some(QuicConfig::new(quic));
    }
    relay.access = access;
    config.relay = Some(relay);
    config
}

/// `iroh-relay`'s server, and the task that passes it the connections to the relay's port.
struct Running {
    server: Server,
    address: SocketAddr,
    accepting: AbortOnDropHandle<()>,
}

impl Running {
    async fn shutdown(self) {
        self.accepting.abort();
        let _ = self.accepting.await; // frees the port
        let _ = self.server.shutdown().await;
    }
}

async fn spawn(
    bind: SocketAddr,
    access: &Arc<Gate>,
    certificate: Option<&Arc<Certificate>>,
    turned_away: Arc<Counter>,
) -> Result<Running> {
    let tls = certificate.cloned().map(tls).transpose()?;
    let mut left = FREE_PORT_ATTEMPTS;
    let (listener, address, server) = loop {
        left -= 1;
        let listener = listener::bind(bind).map_err(|error| bind_error(bind, &error))?;
        let address = listener.local_addr()?;
        match Server::spawn(config(address, access.clone(), tls.clone())).await {
            Ok(server) => break (listener, address, server),
            Err(_) if bind.port() == 0 && left > 0 => {}
            Err(error) => return Err(bind_error(bind, &error)),
        }
    };
    let service = server.relay_service().expect("it is configured").clone();
    access.attach(service.clients().clone(), server.metrics().server.clone());
    let tls = tls.map(|tls| http_server::TlsConfig::new(Arc::new(tls)));
    let accepting = tokio::spawn(listener::run(listener, service, tls, turned_away));
    Ok(Running {
        server,
        address,
        accepting: AbortOnDropHandle::new(accepting),
    })
}

fn bind_error(address: SocketAddr, error: &(dyn std::error::Error + 'static)) -> Error {
    let mut text = format!("{error:#}");
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = cause {
        if let Some(io) = error.downcast_ref::<std::io::Error>() {
            text = match io.kind() {
                std::io::ErrorKind::AddrInUse => {
                    "another program uses that port, for TCP or for UDP; choose another, or 0 for a free one".to_owned()
                }
                std::io::ErrorKind::AddrNotAvailable => {
                    "this machine has no such address; behind NAT, bind 0.0.0.0 and give it as --name".to_owned()
                }
                std::io::ErrorKind::PermissionDenied => {
                    "ports below 1024 require root or CAP_NET_BIND_SERVICE".to_owned()
                }
                _ => io.to_string(),
            };
        }
        cause = error.source();
    }
    Error::Bind(format!("the relay cannot bind {address}\n{text}"))
}

/// Returns whether one of the server's listeners has ended. After true, the server must not be awaited again.
fn has_stopped(server: &mut Server) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    pin!(server.join()).poll(&mut context).is_ready()
}

/// A running relay server. It stops when it is closed or dropped.
pub struct RelayServer {
    process: OwningProcess,
    running: Mutex<Option<Running>>,
    closing: Closing,
    panics: PanicWatch,
    failure: OnceLock<String>,
    access: Arc<Gate>,
    certificate: Option<Arc<Certificate>>,
    /// The TCP address that serves HTTPS, or HTTP without a certificate.
    pub address: SocketAddr,
    /// The UDP address of QUIC address discovery; `None` without TLS.
    pub quic_address: Option<SocketAddr>,
    metrics: Arc<iroh_relay::server::Metrics>,
    turned_away: Arc<Counter>,
}

impl RelayServer {
    /// Binds and starts the server. `tls` is a PEM certificate chain and its PEM key. `hub_key` is the public key of the
    /// secret in the relay's ticket. Blocks the calling thread.
    pub fn start(
        bind: SocketAddr,
        tls: Option<(&[u8], &[u8])>,
        open: bool,
        allow: HashSet<PublicKey>,
        hub_key: Option<PublicKey>,
    ) -> Result<Self> {
        let certificate = match tls {
            Some((cert, key)) => Some(Arc::new(Certificate(RwLock::new(load_certificate(
                cert, key,
            )?)))),
            None => None,
        };
        let access = Arc::new(Gate::new(hub_key));
        access.replace(open, allow);
        let panics = PanicWatch::start();
        let turned_away = Arc::<Counter>::default();
        let running = executor::block_on(spawn(
            bind,
            &access,
            certificate.as_ref(),
            turned_away.clone(),
        ))??;
        Ok(Self {
            process: OwningProcess::current(),
            access,
            certificate,
            address: running.address,
            quic_address: running.server.quic_addr(),
            metrics: running.server.metrics().server.clone(),
            turned_away,
            running: Mutex::new(Some(running)),
            closing: Closing::default(),
            panics,
            failure: OnceLock::new(),
        })
    }

    /// Replaces the allow list and disconnects the NodeIds that are no longer admitted. Returns their number, without
    /// those about which a hub must be asked first.
    pub fn admit(&self, open: bool, allow: HashSet<PublicKey>) -> u64 {
        self.access.replace(open, allow)
    }

    /// Returns and clears the NodeIds that were refused, each with its reason.
    pub fn take_refusals(&self) -> Vec<(PublicKey, Refusal)> {
        self.access.take_refusals()
    }

    /// Replaces the certificate for new connections.
    pub fn certify(&self, tls_cert: &[u8], tls_key: &[u8]) -> Result<()> {
        let fresh = load_certificate(tls_cert, tls_key)?;
        let Some(certificate) = &self.certificate else {
            return Err(Error::value(
                "cannot replace the certificate: this relay was started without TLS",
            ));
        };
        *certificate
            .0
            .write()
            .unwrap_or_else(PoisonError::into_inner) = fresh;
        Ok(())
    }

    /// Returns the relay's counters and gauges by name.
    pub fn counters(&self) -> HashMap<&'static str, u64> {
        let (metrics, (clients, connections)) = (&self.metrics, self.access.connection_counts());
        HashMap::from([
            ("clients", clients as u64),
            ("connections", connections as u64),
            ("accepted", self.access.accepted.get()),
            ("refused", self.access.refused.get()),
            ("turned_away", self.turned_away.get()),
            ("cut", self.access.revoked()),
            ("bytes_in", metrics.bytes_recv.get()),
            ("bytes_out", metrics.bytes_sent.get()),
            ("packets_in", metrics.send_packets_recv.get()),
            ("packets_out", metrics.send_packets_sent.get()),
            ("packets_dropped", metrics.send_packets_dropped.get()),
        ])
    }

    /// Returns why the relay has failed, if it has. The first call that finds a failure also stops the server.
    pub fn failure(&self) -> Result<Option<&str>> {
        self.process.check()?;
        let mut running = lock(&self.running);
        if let Some(Running { server, .. }) = running.as_mut() {
            let stopped = has_stopped(server).then(|| "its server has stopped".to_owned());
            if let Some(reason) = self.panics.latest().or(stopped) {
                self.failure.get_or_init(|| reason);
                // An orderly shutdown would wait for tasks that may be dead.
                *running = None;
            }
        }
        Ok(self.failure.get().map(String::as_str))
    }

    /// Starts stopping the server, which takes at most `limit`. A second call does nothing.
    pub fn start_close(&self, limit: Duration) -> Result<()> {
        self.process.check()?;
        let running = lock(&self.running).take();
        if let Some(running) = running {
            self.closing.start(async move {
                // A timeout is harmless: the rest ends when the server is dropped.
                let _ = tokio::time::timeout(limit, running.shutdown()).await;
            })?;
        }
        Ok(())
    }

    /// Returns whether stopping has started and not yet ended.
    pub fn is_closing(&self) -> bool {
        self.process.is_current() && self.closing.is_running()
    }

    /// Stops the server, blocking for at most `limit`.
    pub fn close(&self, limit: Duration) -> Result<()> {
        self.start_close(limit)?;
        self.closing.wait()
    }
}

impl Drop for RelayServer {
    fn drop(&mut self) {
        let running = self.running.get_mut();
        let running = running.unwrap_or_else(PoisonError::into_inner).take();
        if !self.process.is_current() {
            std::mem::forget(running); // its sockets belong to the parent process
        }
    }
}
