//! Measures the silence of hub links, and ends one early if the silence is shown not to be an outage.
//!
//! A hub link survives a long silence, so that calls outlast an outage of the network. A peer that was killed or
//! restarted is just as silent, because iroh makes a new key for stateless resets in each process. Two signs tell them
//! apart: the peer's UDP port is closed, or the peer answers a new handshake and not this connection.

use std::collections::HashMap;
use std::future::pending;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use iroh::EndpointAddr;
use iroh::endpoint::{ConnectError, ConnectingError, ConnectionError};
use n0_future::future::or;
use n0_future::task::AbortOnDropHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::endpoint::state::EndpointState;
use crate::net::addresses::{connect_udp, is_private};
use crate::net::connection::Link;
use crate::net::quic::Profile;
use crate::net::stats::ConnectionSnapshot;
use crate::relay::loss;
use crate::wire::alpn::UNSERVED_ALPN;

/// How often the hub links are checked. Silence is counted in checks, so a pause of this process does not add to it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The wait between noticing a silence and testing the peer's port. A firewall may claim that the port is closed, so
/// this keeps a hub link from ending sooner than any other connection would.
const PORT_TEST_DELAY: Duration = Duration::from_secs(2);

/// How long a peer that has answered a handshake may take to answer a packet of the connection, besides two round
/// trips. It allows for a lost packet to be followed by another.
const RECOVERY_TIME: Duration = Duration::from_millis(1_500);

/// How long one handshake is tried. QUIC repeats its first packet after 1, 3 and 6 s, and then ever more rarely.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long the peer has to answer through another relay, including the connection to that relay.
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for which handshakes follow each other without a pause. Later pauses grow with the silence.
const EAGER_TIME: Duration = Duration::from_secs(30);

/// Checks the hub links until the endpoint closes.
pub async fn run(state: Weak<EndpointState>) {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut investigations = HashMap::new();
    loop {
        checks.tick().await;
        let Some(state) = state.upgrade() else { return };
        if state.core.sockets.current().is_none() {
            return;
        }
        // An investigation that is not carried over ends, because its connection has spoken or ended.
        let mut running = std::mem::take(&mut investigations);
        for link in state.core.links() {
            if link.measure_silence(CHECK_INTERVAL) {
                let task = running.remove(&link.id).unwrap_or_else(|| {
                    AbortOnDropHandle::new(tokio::spawn(investigate(
                        Arc::downgrade(&state),
                        link.clone(),
                    )))
                });
                investigations.insert(link.id, task);
            }
        }
    }
}

/// Ends a silent connection as soon as its peer is known to have lost it.
async fn investigate(state: Weak<EndpointState>, link: Arc<Link>) {
    let received = link.packets_received();
    let reason = tokio::select! {
        () = wait_for_closed_port(&link) => "idle timeout: the peer's port is closed",
        () = or(wait_for_answer(&state, &link), wait_for_answer_elsewhere(&state, &link)), if !link.incoming => {
            allow_recovery(&link).await;
            "idle timeout: the peer answers new connections only, so it has restarted or moved, or this one is stuck"
        }
    };
    if link.packets_received() == received {
        link.give_up(reason);
    }
}

/// Gives a connection the chance to recover, in case the network has just returned. QUIC's probes of a silent path
/// become rarer, so this waits until it has sent one.
async fn allow_recovery(link: &Link) {
    let sent = || link.quic.stats().udp_tx.datagrams;
    let before = sent();
    while sent() == before {
        sleep(CHECK_INTERVAL / 4).await;
    }
    let rtt = ConnectionSnapshot::take(&link.quic, &link.congestion).rtt;
    sleep(RECOVERY_TIME + 2 * rtt).await;
}

/// Returns when the peer's machine reports that no program has the peer's UDP port. That is only asked at the peer's
/// own private address. Elsewhere the answer may come from a NAT router, which knows the port only for the connection.
async fn wait_for_closed_port(link: &Link) {
    let Some(address) = link.untranslated_address().filter(|at| is_private(at.ip())) else {
        return pending().await;
    };
    sleep(PORT_TEST_DELAY).await;
    while !matches!(test_port(address).await, Err(error) if error.kind() == ErrorKind::ConnectionRefused)
    {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Sends the address one byte, which QUIC ignores, and returns the error that the network reports for it, if any.
async fn test_port(address: SocketAddr) -> std::io::Result<()> {
    let socket = connect_udp(address).await?;
    socket.send(&[0]).await?;
    sleep(CHECK_INTERVAL / 4).await;
    socket.take_error()?.map_or(Ok(()), Err)
}

/// Returns when the peer answers a handshake. iroh sends it on the path that the silent connection uses.
async fn wait_for_answer(state: &Weak<EndpointState>, link: &Link) {
    let began = Instant::now();
    loop {
        let sockets = state.upgrade().map(|state| state.core.sockets.active());
        let mut sockets = sockets.into_iter().flatten();
        let Some(socket) = sockets.find(|socket| socket.number == link.socket) else {
            return pending().await;
        };
        if is_answered(&socket.iroh, EndpointAddr::new(link.peer)).await {
            return;
        }
        sleep(
            began
                .elapsed()
                .saturating_sub(EAGER_TIME)
                .max(CHECK_INTERVAL / 4),
        )
        .await;
    }
}

/// Returns when the peer answers through a relay that the silent connection does not use: it has left a dead relay, or
/// the connection has no relay path to fall back to.
async fn wait_for_answer_elsewhere(state: &Weak<EndpointState>, link: &Arc<Link>) {
    let Some(relays) = state.upgrade().and_then(|state| state.relays.clone()) else {
        return pending().await;
    };
    // Each question costs a relay handshake, so the pauses grow, and a metered link begins with a long one.
    let mut pause = match link.profile {
        Profile::MeteredHubLink => EAGER_TIME / 2,
        _ => CHECK_INTERVAL / 4,
    };
    loop {
        let mut others = relays.urls();
        others.retain(|url| Some(url) != loss::current_relay(link).as_ref());
        if !others.is_empty() && relays.reaches(link.peer, &others, RELAY_TIMEOUT).await {
            return;
        }
        sleep(pause).await;
        pause *= 2;
    }
}

/// Returns whether a peer answers a handshake for a protocol that nobody serves. Its refusal is one packet, needs no
/// signature, and is neither counted nor logged.
async fn is_answered(socket: &iroh::Endpoint, peer: EndpointAddr) -> bool {
    let dial = timeout(HANDSHAKE_TIMEOUT, socket.connect(peer, UNSERVED_ALPN)).await;
    matches!(
        dial,
        Ok(Err(ConnectError::Connecting {
            source: ConnectingError::ConnectionError {
                source: ConnectionError::ConnectionClosed(_),
                ..
            },
            ..
        }))
    )
}
