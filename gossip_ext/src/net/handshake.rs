//! Makes the QUIC handshake of an outgoing `alkhub/1` connection, without crowding a narrow link.
//!
//! iroh sends the first packet, of 1,200 bytes, to every address of the peer, and each repeat twice. At 48 kbit/s that
//! leaves no capacity for connecting to the relay, which may be the only way to the peer. So while the relay is not
//! connected, the handshake is sent once, and begun again when the relay is ready.

use std::time::Duration;

use iroh::endpoint::{
    ConnectError, ConnectOptions, ConnectingError, Connection, ConnectionError, Side,
};
use iroh::{Endpoint, EndpointAddr, SecretKey};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::net::quic::{Profile, Timeouts};
use crate::wire::alpn::FRAMED_ALPN;

/// The round trip that QUIC assumes by default. It repeats the first packet after three of them.
const DEFAULT_RTT: Duration = Duration::from_millis(333);

/// The assumed round trip that keeps QUIC from repeating the first packet while the relay connects.
const PATIENT_RTT: Duration = Duration::from_secs(2);

/// The round trips that connecting to a relay takes: TCP, TLS, the upgrade to WebSocket, and one for queueing.
const RELAY_ROUND_TRIPS: u32 = 4;

/// The time by which the connection to a relay starts before the packets for direct addresses. iroh allows its TCP
/// handshake only 1.5 s, which it would spend behind those packets.
const RELAY_HEAD_START: Duration = Duration::from_millis(10);

/// The time after which iroh drops the packets that wait for a relay connection.
const RELAY_QUEUE_TIME: Duration = Duration::from_secs(3);

/// How often the relay connection is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Dials a peer. It has no deadline of its own: a handshake that QUIC's idle timeout ends is begun again.
pub async fn connect(
    socket: &Endpoint,
    peer: EndpointAddr,
    timeouts: Timeouts,
    profile: Profile,
) -> Result<Connection, ConnectError> {
    let attempt = async |rtt| loop {
        let marker = profile.marker().into_iter().map(<[u8]>::to_vec);
        let options = ConnectOptions::new()
            .with_transport_config(
                timeouts
                    .builder(profile, Side::Client)
                    .initial_rtt(rtt)
                    .build(),
            )
            .with_additional_alpns(marker.collect());
        match socket
            .connect_with_opts(peer.clone(), FRAMED_ALPN, options)
            .await?
            .await
        {
            Err(ConnectingError::ConnectionError {
                source: ConnectionError::TimedOut,
                ..
            }) => {}
            result => return Ok(result?),
        }
    };
    if peer.relay_urls().next().is_none() || has_relay_connection(socket) {
        return attempt(DEFAULT_RTT).await;
    }
    let first = async {
        start_relay_connections(socket, &peer).await;
        attempt(PATIENT_RTT).await
    };
    let rtt = tokio::select! {
        result = first => return result,
        rtt = wait_for_relay(socket) => rtt,
    };
    attempt(rtt).await
}

fn has_relay_connection(socket: &Endpoint) -> bool {
    let metrics = &socket.metrics().socket;
    metrics.relay_conns_success.get() > metrics.relay_conns_closed.get()
}

/// Makes iroh connect to a peer's relays before anything is sent to its direct addresses. iroh connects to a relay when
/// it has a packet for it, so this dials a random NodeId.
async fn start_relay_connections(socket: &Endpoint, peer: &EndpointAddr) {
    if peer.ip_addrs().next().is_some() {
        let relays = peer.addrs.iter().filter(|addr| addr.is_relay()).cloned();
        let nobody = EndpointAddr::from_parts(SecretKey::generate().public(), relays);
        let _ = timeout(RELAY_HEAD_START, socket.connect(nobody, FRAMED_ALPN)).await;
    }
}

/// Waits until the first handshake has had its chance through the relay, or the relay has failed too quickly for the
/// link to be slow. Returns the link's estimated round trip.
async fn wait_for_relay(socket: &Endpoint) -> Duration {
    let failures = || socket.metrics().socket.relay_conns_failed.get();
    let (began, failed_before) = (Instant::now(), failures());
    let first_repeat = began + 3 * DEFAULT_RTT;
    while !has_relay_connection(socket) {
        if failures() > failed_before && Instant::now() < first_repeat {
            sleep_until(first_repeat).await;
            return DEFAULT_RTT;
        }
        sleep(POLL_INTERVAL).await;
    }
    let took = began.elapsed();
    if took < RELAY_QUEUE_TIME {
        sleep_until(first_repeat.max(began + 2 * took)).await;
    }
    (took / RELAY_ROUND_TRIPS).clamp(DEFAULT_RTT, PATIENT_RTT)
}
