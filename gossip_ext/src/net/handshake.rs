//! Makes the QUIC handshake of an outgoing `alkhub/1` connection, without crowding a narrow link.
//!
//! iroh sends the first packet, of 1,200 bytes, to every address that it has for the peer, and each repeat twice. At
//! 48 kbit/s that leaves no capacity for the relay, which may be the only way to the peer. So a peer with a relay is
//! first dialled without the private addresses of other networks, and nothing is repeated while the relay connects.

use std::time::Duration;

use iroh::endpoint::{
    ConnectError, ConnectOptions, ConnectingError, Connection, ConnectionError, Side,
};
use iroh::{Endpoint, EndpointAddr, SecretKey, TransportAddr};
use tokio::time::{Instant, sleep, timeout};

use crate::net::addresses::{self, LocalNetworks};
use crate::net::congestion::SharedMeter;
use crate::net::drain::Drain;
use crate::net::quic::{Profile, Timeouts};
use crate::wire::alpn::FRAMED_ALPN;

/// The round trip that QUIC assumes by default. It repeats the first packet after three of them.
const DEFAULT_RTT: Duration = Duration::from_millis(333);

/// The assumed round trip that keeps QUIC from repeating the first packet while the relay connects.
const PATIENT_RTT: Duration = Duration::from_secs(3);

/// The round trips that connecting to a relay takes: TCP, TLS, the upgrade to WebSocket, and one for queueing.
const RELAY_ROUND_TRIPS: u32 = 4;

/// The time by which the connection to a relay starts before the packets for direct addresses. iroh allows its TCP
/// handshake only 1.5 s, which it would spend behind those packets.
const RELAY_HEAD_START: Duration = Duration::from_millis(10);

/// The time after which iroh drops the packets that wait for a relay connection.
const RELAY_QUEUE_TIME: Duration = Duration::from_secs(3);

/// The longest wait for a relay connection before all addresses are tried.
const RELAY_TIMEOUT: Duration = Duration::from_secs(7);

/// The time that a handshake has before all addresses are tried, if the link's round trip is not known.
const UNMEASURED_WAIT: Duration = Duration::from_millis(2_500);

/// How often the relay connection is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One dial of a peer, which may make several handshakes. It has no deadline of its own.
#[derive(Debug)]
pub struct Handshake<'a> {
    /// The socket that dials.
    pub socket: &'a Endpoint,
    /// The socket's record of handshakes that would delay its close.
    pub drain: &'a Drain,
    /// The peer, with all its addresses and relays.
    pub peer: EndpointAddr,
    /// The endpoint's timeouts.
    pub timeouts: Timeouts,
    /// The profile of the connection.
    pub profile: Profile,
    /// The endpoint's estimate of its uplink.
    pub meter: &'a SharedMeter,
}

impl Handshake<'_> {
    /// Returns the connection, or the first failure that is not a timeout.
    pub async fn connect(&self) -> Result<Connection, ConnectError> {
        if self.peer.relay_urls().next().is_none() {
            return self.attempt(&self.peer, DEFAULT_RTT).await;
        }
        let likely = self.likely_addresses();
        if self.has_relay_connection() {
            let first = self.attempt(&likely, DEFAULT_RTT);
            return match likely == self.peer {
                true => first.await,
                false => self.widen(first, UNMEASURED_WAIT, DEFAULT_RTT).await,
            };
        }
        let mut first = Box::pin(async {
            self.start_relay_connections(&likely).await;
            self.attempt(&likely, PATIENT_RTT).await
        });
        let took = tokio::select! {
            result = &mut first => return result,
            took = self.wait_for_relay() => took,
        };
        let Some(took) = took else {
            let wait = match likely.ip_addrs().next() {
                Some(_) => 3 * DEFAULT_RTT,
                None => Duration::ZERO,
            };
            return self.widen(first, wait, DEFAULT_RTT).await;
        };
        let rtt = (took / RELAY_ROUND_TRIPS).clamp(DEFAULT_RTT, PATIENT_RTT);
        let wait = RELAY_ROUND_TRIPS * rtt;
        if took < RELAY_QUEUE_TIME {
            return self.widen(first, wait, rtt).await;
        }
        drop(first); // its packet is no longer in the relay's queue
        self.widen(self.attempt(&likely, rtt), wait, rtt).await
    }

    /// Runs a handshake, and after `wait` a second one beside it, to all addresses.
    async fn widen(
        &self,
        first: impl Future<Output = Result<Connection, ConnectError>>,
        wait: Duration,
        rtt: Duration,
    ) -> Result<Connection, ConnectError> {
        let second = async {
            sleep(wait).await;
            self.attempt(&self.peer, rtt).await
        };
        n0_future::future::or(first, second).await
    }

    /// Makes a handshake that assumes this round trip. If QUIC's idle timeout ends it, it is begun again.
    async fn attempt(&self, to: &EndpointAddr, rtt: Duration) -> Result<Connection, ConnectError> {
        loop {
            let transport = self
                .timeouts
                .builder(self.profile, Side::Client, self.meter);
            let marker = self.profile.marker().into_iter().map(<[u8]>::to_vec);
            let options = ConnectOptions::new()
                .with_transport_config(transport.initial_rtt(rtt).build())
                .with_additional_alpns(marker.collect());
            let connecting = (self.socket).connect_with_opts(to.clone(), FRAMED_ALPN, options);
            let connecting = connecting.await?;
            let result = match rtt > DEFAULT_RTT {
                true => self.drain.track(rtt, connecting).await,
                false => connecting.await,
            };
            match result {
                Err(ConnectingError::ConnectionError {
                    source: ConnectionError::TimedOut,
                    ..
                }) => {}
                result => return Ok(result?),
            }
        }
    }

    /// Returns the peer without the private addresses that are on none of this machine's networks.
    fn likely_addresses(&self) -> EndpointAddr {
        let local = LocalNetworks::default();
        let likely = self.peer.addrs.iter().filter(|addr| match addr {
            TransportAddr::Ip(at) => !addresses::is_private(at.ip()) || local.contains(at.ip()),
            _ => true,
        });
        EndpointAddr::from_parts(self.peer.id, likely.cloned())
    }

    fn has_relay_connection(&self) -> bool {
        let metrics = &self.socket.metrics().socket;
        metrics.relay_conns_success.get() > metrics.relay_conns_closed.get()
    }

    /// Makes iroh connect to the relays before anything is sent to a direct address. iroh connects to a relay when it
    /// has a packet for it, so this dials a random NodeId.
    async fn start_relay_connections(&self, peer: &EndpointAddr) {
        if peer.ip_addrs().next().is_some() {
            let relays = peer.addrs.iter().filter(|addr| addr.is_relay()).cloned();
            let nobody = EndpointAddr::from_parts(SecretKey::generate().public(), relays);
            // An abandoned handshake delays closing the socket by nine of its assumed round trips.
            let _ = timeout(RELAY_HEAD_START, self.attempt(&nobody, RELAY_HEAD_START)).await;
        }
    }

    /// Waits for a relay connection, and returns how long that took. Returns `None` if one has failed, or takes too long.
    async fn wait_for_relay(&self) -> Option<Duration> {
        let failures = || self.socket.metrics().socket.relay_conns_failed.get();
        let (began, failed_before) = (Instant::now(), failures());
        while !self.has_relay_connection() {
            if failures() > failed_before || began.elapsed() > RELAY_TIMEOUT {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
        Some(began.elapsed())
    }
}
