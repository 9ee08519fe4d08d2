//! Creates the iroh sockets of an endpoint. All QUIC transport settings are defined here.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::address_lookup::memory::MemoryLookup;
use iroh::address_lookup::{AddrFilter, PkarrPublisher, PkarrResolver};
use iroh::endpoint::{
    BindError, BindOpts, IdleTimeout, NetReportConfig, PortmapperConfig, QuicTransportConfig,
    presets,
};
use iroh::{RelayMode, RelayUrl, SecretKey};
use rustls::ClientConfig;
use rustls::crypto::ring;

use crate::net::addresses::OwnAddresses;
use crate::net::admission::{Admission, Hook};
use crate::net::core::Options;
use crate::net::sockets::Socket;
use crate::relay::client::{self, Relays};
use crate::relay::dns;
use crate::relay::retired::{self, RetiringPublisher};
use crate::relay::tls::TrustRoots;
use crate::runtime::error::{Error, Result};

/// Bytes that a peer may send on one stream ahead of this side's reading. Together with `SEND_WINDOW`, this is the
/// buffering beyond the lanes when a reader is slow. At 1 MiB, a path with a 50 ms round trip still carries 20 MB/s.
const STREAM_WINDOW: u32 = 1024 * 1024;

/// The receive window for all streams of a connection together. Gossip uses one stream per topic, `alkhub/1` one in
/// all.
const RECEIVE_WINDOW: u32 = 2 * 1024 * 1024;

/// Bytes that QUIC buffers on the sending side until they are acknowledged.
const SEND_WINDOW: u64 = 1024 * 1024;

/// The protocol uses one bidirectional stream. A second is allowed so that it can be refused with a reason and does not
/// just block.
const MAX_BIDI_STREAMS: u32 = 2;

/// Gossip opens one unidirectional stream per topic and peer, and a stream that cannot be opened blocks all topics of
/// that peer. This therefore limits the topics that two peers have in common, including those being left. Unopened
/// streams cost nothing. On `alkhub/1`, the first unidirectional stream ends the connection.
const MAX_UNI_STREAMS: u32 = 1024;

/// Bytes of datagrams that QUIC buffers in each direction: about 200 of the largest size.
const DATAGRAM_BUFFER_BYTES: usize = 256 * 1024;

/// iroh's upper limits for a path's idle timeout and keep-alive interval. It ignores larger values and logs that.
const MAX_PATH_IDLE: Duration = Duration::from_secs(15);
const MAX_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Keep-alives per idle timeout, so that two may be lost.
const KEEP_ALIVES: u32 = 3;

/// With relays, a path that is silent for the idle timeout divided by this is abandoned for another (QUIC keeps the
/// last path). Data in flight on it is resent either immediately or after a further 3.4 times that silence, when
/// noq-proto mistakes the silence for the path's round trip (docs/decisions/0011). With a divisor of 2, more calls
/// piled up than a caller may have waiting.
const PATH_IDLE_DIVISOR: u32 = 3;

/// Keep-alives per path idle timeout when relays are used. Fewer suffice, because QUIC retransmits a lost one within a
/// few round trips, and each also travels over the idle relay path.
const PATH_KEEP_ALIVES: u32 = 2;

/// The arguments of `Endpoint.bind`.
#[derive(Debug)]
pub struct Settings {
    /// The secret key, which is the endpoint's identity.
    pub secret: SecretKey,
    /// The local addresses, at most one per IP family. Binding the first must succeed.
    pub bind: Vec<SocketAddr>,
    /// Addresses at which others should dial this endpoint, in addition to those it discovers.
    pub advertise: Vec<SocketAddr>,
    /// The relays to use. With none, no relay is contacted.
    pub relay_urls: Vec<RelayUrl>,
    /// The UDP port of the relays' address discovery; `None` derives it from each URL.
    pub relay_quic_port: Option<u16>,
    /// The certificate authorities that are trusted for relays.
    pub relay_ca: TrustRoots,
    /// The URL of a pkarr service where peers are looked up, and where an accepting endpoint publishes its addresses.
    pub lookup: Option<String>,
    /// Whether to accept incoming connections.
    pub accept: bool,
    /// Whether to admit every peer that is not denied.
    pub open: bool,
    /// The silence after which a connection counts as dead.
    pub idle_timeout: Duration,
    /// The limits and timeouts of framed connections.
    pub options: Options,
    /// The size limit of a gossip message; `None` disables gossip.
    pub gossip_message_bytes: Option<usize>,
}

fn transport(idle_timeout: Duration, relays: bool) -> Result<QuicTransportConfig> {
    let idle = IdleTimeout::try_from(idle_timeout).map_err(Error::value)?;
    let keep_alive = (idle_timeout / KEEP_ALIVES).min(MAX_KEEP_ALIVE_INTERVAL);
    let path_idle = match relays {
        true => idle_timeout / PATH_IDLE_DIVISOR,
        false => idle_timeout,
    }
    .min(MAX_PATH_IDLE);
    let path_keep_alive = match relays {
        true => path_idle / PATH_KEEP_ALIVES,
        false => path_idle / KEEP_ALIVES,
    }
    .min(MAX_KEEP_ALIVE_INTERVAL);
    // Do not set ack_frequency_config: noq-proto 1.4.0 writes that frame past the end of packets that are too short for
    // it, so a peer that falls silent after its handshake crashes the process (docs/decisions/0005,
    // tests/faults/test_silent_peers.py).
    Ok(QuicTransportConfig::builder()
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(keep_alive)
        .default_path_max_idle_timeout(path_idle)
        .default_path_keep_alive_interval(path_keep_alive)
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(RECEIVE_WINDOW.into())
        .send_window(SEND_WINDOW)
        .max_concurrent_bidi_streams(MAX_BIDI_STREAMS.into())
        .max_concurrent_uni_streams(MAX_UNI_STREAMS.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .build())
}

/// Creates an endpoint's first socket and its replacements, all with the same settings.
#[derive(Debug)]
pub struct SocketFactory {
    /// The settings that the endpoint was bound with.
    pub settings: Settings,
    admission: Arc<Admission>,
    relays: Option<Arc<Relays>>,
    /// The addresses of gossip peers.
    pub peer_addresses: MemoryLookup,
    /// The addresses that this endpoint shares.
    pub own_addresses: Arc<OwnAddresses>,
    /// Publishes those addresses to the lookup service until the endpoint closes.
    publisher: Mutex<Option<PkarrPublisher>>,
}

impl SocketFactory {
    /// Creates the factory, and starts publishing to the lookup service if that is configured.
    pub fn new(
        settings: Settings,
        admission: Arc<Admission>,
        relays: Option<Arc<Relays>>,
    ) -> Result<Self> {
        let own_addresses = Arc::new(OwnAddresses::new(settings.advertise.clone()));
        let factory = Self {
            own_addresses: own_addresses.clone(),
            settings,
            admission,
            relays,
            peer_addresses: MemoryLookup::new(),
            publisher: Mutex::default(),
        };
        if let Some(url) = factory.lookup()?.filter(|_| factory.settings.accept) {
            // Direct addresses are published too: there may be no relay, and a lookup is configured in order to be
            // found.
            let publisher = PkarrPublisher::builder(url.into())
                .addr_filter(AddrFilter::new(move |peer_addresses| {
                    Cow::Owned(own_addresses.published(peer_addresses))
                }))
                .dns_resolver(dns::resolver())
                .build(factory.settings.secret.clone(), factory.lookup_tls()?);
            *factory.publisher() = Some(publisher);
        }
        Ok(factory)
    }

    fn publisher(&self) -> MutexGuard<'_, Option<PkarrPublisher>> {
        let publisher = self.publisher.lock();
        publisher.unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops publishing to the lookup service.
    pub fn release(&self) {
        *self.publisher() = None;
    }

    /// Parses the lookup URL. `RelayUrl` is used only because it converts to the general URL type.
    fn lookup(&self) -> Result<Option<RelayUrl>> {
        let parse = |url: &String| {
            url.parse()
                .map_err(|error| Error::Value(format!("lookup: not a URL: {url:?} ({error})")))
        };
        self.settings.lookup.as_ref().map(parse).transpose()
    }

    fn lookup_tls(&self) -> Result<ClientConfig> {
        let provider = Arc::new(ring::default_provider());
        let config = self.settings.relay_ca.lookup_config();
        Ok(config.client_config(provider)?)
    }

    /// Binds one socket. It accepts no connections until a router serves it.
    pub async fn bind_socket(&self, number: u64, bind: &[SocketAddr]) -> Result<Socket> {
        let settings = &self.settings;
        let retired = Arc::new(AtomicBool::new(false));
        let mut builder = iroh::Endpoint::builder(presets::Minimal)
            .secret_key(settings.secret.clone())
            .transport_config(transport(settings.idle_timeout, self.relays.is_some())?)
            .hooks(Hook(self.admission.clone()))
            .portmapper_config(PortmapperConfig::Disabled)
            .dns_resolver(dns::resolver())
            .clear_ip_transports();
        for (index, addr) in bind.iter().enumerate() {
            let options = BindOpts::default().set_is_required(index == 0); // the machine may support only one IP family
            builder = builder
                .bind_addr_with_opts(*addr, options)
                .map_err(|error| Error::Bind(format!("{addr}: {error:#}")))?;
        }
        for addr in &settings.advertise {
            builder = builder.external_addr(*addr);
        }
        builder = match &self.relays {
            None => builder
                .relay_mode(RelayMode::Disabled)
                .net_report_config(NetReportConfig::minimal()),
            Some(relays) => builder
                .relay_mode(RelayMode::Custom(relays.map()))
                .net_report_config(client::net_report_config())
                .ca_tls_config(retired::reject_when_retired(
                    retired.clone(),
                    settings.relay_ca.config(),
                )),
        };
        if settings.gossip_message_bytes.is_some() {
            builder = builder.address_lookup(self.peer_addresses.clone());
        }
        if let Some(url) = self.lookup()? {
            let resolver = PkarrResolver::builder(url.into()).dns_resolver(dns::resolver());
            builder = builder.address_lookup(resolver.build(self.lookup_tls()?));
        }
        if let Some(publisher) = self.publisher().clone() {
            let retired = retired.clone();
            builder = builder.address_lookup(RetiringPublisher { retired, publisher });
        }
        let iroh = builder
            .bind()
            .await
            .map_err(|error| bind_error(bind[0], &error))?;
        Ok(Socket {
            number,
            iroh,
            retired,
        })
    }
}

fn bind_error(address: SocketAddr, error: &BindError) -> Error {
    let BindError::Sockets { source, .. } = error else {
        return Error::Bind(format!("cannot bind {address}: {error:#}"));
    };
    let hint = match source.kind() {
        std::io::ErrorKind::AddrInUse => {
            "another process uses that port; choose another, or 0 for a free one"
        }
        std::io::ErrorKind::AddrNotAvailable => "this machine has no such address",
        std::io::ErrorKind::PermissionDenied => {
            "ports below 1024 require root or CAP_NET_BIND_SERVICE"
        }
        _ => "",
    };
    Error::Bind(
        format!("cannot bind {address}: {source}\n{hint}")
            .trim_end()
            .to_owned(),
    )
}
