//! Measures the silence of hub links, and ends one early if the silence is shown not to be an outage.
//!
//! A hub link survives a long silence, so that calls outlast an outage of the network. A peer that was killed or
//! restarted is just as silent, because iroh makes a new key for stateless resets in each process. Two signs tell them
//! apart: the peer's UDP port is closed, or the peer answers a new handshake and not this connection.
//!
//! A handshake takes the connection's own path, which a knock cannot, but costs kilobytes. So it is repeated only when
//! the peer has answered a knock, or knocks cannot tell, and otherwise rarely.

use std::collections::HashMap;
use std::future::pending;
use std::io::ErrorKind;
use std::iter::{repeat, repeat_n};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use iroh::endpoint::{ConnectError, ConnectingError, ConnectionError};
use iroh::{EndpointAddr, TransportAddr};
use n0_future::future::or;
use n0_future::task::AbortOnDropHandle;
use tokio::io::Interest;
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::endpoint::knocker::Reply;
use crate::endpoint::state::EndpointState;
use crate::net::addresses::{connect_udp, is_private};
use crate::net::connection::Link;
use crate::net::quic::Profile;
use crate::net::stats::ConnectionSnapshot;
use crate::relay::loss;
use crate::runtime::lock;
use crate::wire::alpn::UNSERVED_ALPN;
use crate::wire::silence::CHECK_INTERVAL;

/// The wait between noticing a silence and testing the peer's port. A firewall may claim that the port is closed, so
/// this keeps a hub link from ending sooner than any other connection would.
const PORT_TEST_DELAY: Duration = Duration::from_secs(2);

/// The most ports that are tested at a time. Each takes a socket, and a whole fleet may fall silent together.
const MAX_PORT_TESTS: usize = 8;

/// How long a peer that has answered a handshake may take to answer a packet of the connection, besides two round
/// trips. It allows for a lost packet to be followed by another.
const RECOVERY_TIME: Duration = Duration::from_millis(1_500);

/// How long one handshake is tried. QUIC repeats its first packet after 1, 3 and 6 s, and then ever more rarely.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long knocks stand in for the handshake, since a network may drop only them. The spoke must still be back before a
/// restarted hub publishes its will (`RECONNECT_TIME` in broker/protocol/timeouts.py).
const MAX_KNOCKING_TIME: Duration = Duration::from_secs(25);

/// The checks after which a link without a path is given up. That happens when each end has abandoned a different one,
/// and the peer's packets may then keep the connection open although nothing can be sent.
const MAX_PATHLESS_CHECKS: u32 = 5;

/// The number of knocks that are a second apart, and the time between later ones.
const EAGER_KNOCKS: usize = 30;
const LATE_KNOCK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the hub links until the endpoint closes.
pub async fn run(state: Weak<EndpointState>) {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut investigations = HashMap::new();
    let mut pathless = HashMap::new();
    let port_tests = Arc::new(Semaphore::new(MAX_PORT_TESTS));
    loop {
        checks.tick().await;
        let Some(state) = state.upgrade() else { return };
        let core = &state.core;
        if core.sockets.current().is_none() {
            return;
        }
        // An investigation that is not carried over ends, because its connection has spoken or ended.
        let mut running = std::mem::take(&mut investigations);
        let were_pathless = std::mem::take(&mut pathless);
        let awaited = lock(&core.awaited);
        for link in core.links() {
            if link.profile != Profile::HubLink {
                continue;
            }
            if !link.incoming && link.quic.paths().is_empty() {
                let checks = were_pathless.get(&link.id).unwrap_or(&0) + 1;
                pathless.insert(link.id, checks);
                if checks == MAX_PATHLESS_CHECKS {
                    link.give_up("idle timeout: the connection has no path left");
                }
            }
            if link.check(&core.inbox, awaited.contains(&link.id)) {
                let task = running.remove(&link.id).unwrap_or_else(|| {
                    let task =
                        investigate(Arc::downgrade(&state), link.clone(), port_tests.clone());
                    AbortOnDropHandle::new(tokio::spawn(task))
                });
                investigations.insert(link.id, task);
            }
        }
        *lock(&core.silent) = investigations.keys().copied().collect();
    }
}

/// Ends a silent connection as soon as its peer is known to have lost it.
async fn investigate(state: Weak<EndpointState>, link: Arc<Link>, port_tests: Arc<Semaphore>) {
    let received = link.packets_received();
    let reason = tokio::select! {
        () = wait_for_closed_port(&link, &port_tests) => "idle timeout: the peer's port is closed",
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
/// become rarer, so this adds one, and waits until the congestion window has let a packet out.
async fn allow_recovery(link: &Link) {
    let sent = || link.quic.stats().udp_tx.datagrams;
    let before = sent();
    link.probe();
    while sent() == before {
        sleep(CHECK_INTERVAL / 20).await;
    }
    let rtt = ConnectionSnapshot::take(&link.quic, &link.congestion).rtt;
    sleep(RECOVERY_TIME + 2 * rtt).await;
}

/// Returns when the peer's machine reports that no program has the peer's UDP port. That is only asked at the peer's
/// own private address. Elsewhere the answer may come from a NAT router, which knows the port only for the connection.
async fn wait_for_closed_port(link: &Link, port_tests: &Semaphore) {
    let Some(address) = link.untranslated_address().filter(|at| is_private(at.ip())) else {
        return pending().await;
    };
    sleep(PORT_TEST_DELAY).await;
    while !matches!(test_port(address, port_tests).await, Err(error) if error.kind() == ErrorKind::ConnectionRefused)
    {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Sends the address one byte, which QUIC ignores, and returns the error that the network reports for it, if any.
async fn test_port(address: SocketAddr, port_tests: &Semaphore) -> std::io::Result<()> {
    let _permit = port_tests.acquire().await;
    let socket = connect_udp(address).await?;
    socket.send(&[0]).await?;
    let _ = timeout(CHECK_INTERVAL / 4, socket.ready(Interest::ERROR)).await;
    socket.take_error()?.map_or(Ok(()), Err)
}

/// Returns when the peer answers a handshake. iroh sends it on the path that the silent connection uses.
async fn wait_for_answer(state: &Weak<EndpointState>, link: &Arc<Link>) {
    loop {
        let sockets = state.upgrade().map(|state| state.core.sockets.active());
        let mut sockets = sockets.into_iter().flatten();
        let Some(socket) = sockets.find(|socket| socket.number == link.socket) else {
            return pending().await;
        };
        if is_answered(&socket.iroh, EndpointAddr::new(link.peer)).await {
            return;
        }
        drop(socket); // holding it would keep it open
        sleep(CHECK_INTERVAL / 4).await;
        let direct = link.direct_address().map(TransportAddr::Ip);
        let relayed = loss::current_relay(link).map(TransportAddr::Relay);
        let knocks = knock(state, link, direct.into_iter().chain(relayed));
        let _ = timeout(MAX_KNOCKING_TIME, knocks).await;
    }
}

/// Returns when the peer answers through a relay that the silent connection does not use: it has left a dead relay, or
/// the connection has no relay path to fall back to.
async fn wait_for_answer_elsewhere(state: &Weak<EndpointState>, link: &Arc<Link>) {
    let relays = state.upgrade().and_then(|state| state.relays.clone());
    let mut others = relays.map(|relays| relays.urls()).unwrap_or_default();
    others.retain(|url| Some(url) != loss::current_relay(link).as_ref());
    if knock(state, link, others.into_iter().map(TransportAddr::Relay)).await == Reply::Unknown {
        pending().await
    }
}

/// Knocks at these addresses of the peer until there is a reply.
async fn knock(
    state: &Weak<EndpointState>,
    link: &Link,
    addresses: impl IntoIterator<Item = TransportAddr>,
) -> Reply {
    let Some(knocker) = state.upgrade().map(|state| state.knocker.clone()) else {
        return pending().await;
    };
    let peer = EndpointAddr::from_parts(link.peer, addresses);
    let pauses = repeat_n(CHECK_INTERVAL, EAGER_KNOCKS).chain(repeat(LATE_KNOCK_INTERVAL));
    knocker.wait_for(&peer, pauses).await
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
