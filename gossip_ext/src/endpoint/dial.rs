//! Dials outgoing `alkhub/1` connections and explains why a dial failed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use iroh::EndpointAddr;
use iroh::endpoint::{
    ConnectError, ConnectWithOptsError, ConnectingError, ConnectionError, TransportErrorCode,
};
use n0_future::StreamExt;
use noq_proto::TransportError;

use crate::endpoint::findings::Watch;
use crate::endpoint::state::EndpointState;
use crate::net::handshake::Handshake;
use crate::net::open::{Opened, open};
use crate::net::paths;
use crate::net::quic::Profile;
use crate::relay::diagnosis::display_url;
use crate::runtime::inbox::{Finding, Item};
use crate::wire::close;
use crate::wire::frame::Decoder;

/// The kind of a failure, the peer's close code, and the findings.
type Failure = (&'static str, Option<u64>, Vec<Finding>);

/// The pauses between the knocks of one dial. The third leaves a dial of 10 s the time for its handshake.
const KNOCK_PAUSES: [u64; 5] = [2, 4, 6, 6, 6];

/// Dials a peer and puts `OPENED` or `DIAL_FAILED` into the inbox. With `knock`, the handshake begins only when the peer
/// has answered a knock.
pub async fn dial(
    state: Arc<EndpointState>,
    token: i64,
    addr: EndpointAddr,
    limit: Duration,
    profile: Profile,
    knock: bool,
) {
    let core = &state.core;
    let target = describe(&addr);
    let addr = state.with_current_relay_urls(addr);
    let watch = state.dials.watch(&addr);
    // A network cannot pick out the knocks that go through a relay.
    let needs_trial = profile == Profile::HubLink && addr.relay_urls().next().is_none();
    let Some(socket) = core.sockets.current() else {
        return; // The endpoint closed after the dial was requested, so nobody waits for the result.
    };
    let connected = tokio::time::timeout(limit, async {
        if knock {
            wait_until_running(&state, &socket.iroh, &addr).await;
        }
        let handshake = Handshake {
            socket: &socket.iroh,
            drain: &socket.drain,
            peer: addr,
            timeouts: core.options.timeouts,
            profile,
            meter: &core.options.meter,
        };
        let quic = handshake.connect().await?;
        let (send, recv) = quic.open_bi().await.map_err(ConnectError::from)?;
        Ok::<_, ConnectError>((quic, send, recv))
    });
    let connected = tokio::select! {
        biased;
        connected = socket.drain.until_released(connected) => connected,
        never = watch.run(&socket.iroh, state.relays.as_deref()) => never,
    };
    let (kind, code, findings) = match connected {
        Some(Ok(Ok((quic, send, recv)))) => {
            let decoder = Decoder::new(core.options.bounds.frame);
            let number = socket.number;
            let opened = Opened {
                quic: quic.clone(),
                profile,
                send,
                recv,
                decoder,
            };
            if open(core, number, opened, Some(token)) {
                if needs_trial && let Some(address) = paths::direct_address(&quic.paths()) {
                    let (knocker, peer) = (state.knocker.clone(), quic.remote_id());
                    tokio::spawn(async move { knocker.try_out(peer, address).await });
                }
                return;
            }
            let close = close::going_away();
            quic.close(close.code.into(), close.reason.as_bytes());
            closed()
        }
        Some(Ok(Err(error))) => dial_error(&error, &target, &watch),
        Some(Err(_)) => ("unreachable", None, watch.report(Some(limit))),
        None => closed(),
    };
    core.inbox.push(Item::DialFailed {
        token,
        kind,
        code,
        findings,
    });
}

/// Returns when a peer answers a knock, at the given addresses or at those that a lookup finds. It also returns if
/// knocks do not get through, since only a handshake can tell more then.
async fn wait_until_running(state: &EndpointState, socket: &iroh::Endpoint, addr: &EndpointAddr) {
    let knock = async |addr: EndpointAddr| {
        let pauses = KNOCK_PAUSES.map(Duration::from_secs);
        state.knocker.wait_for(&addr, pauses).await;
    };
    let looked_up = async {
        let mut found = EndpointAddr::new(addr.id);
        if let Ok(services) = socket.address_lookup() {
            let mut results = pin!(services.resolve(addr.id));
            while let Some(result) = results.next().await {
                if let Ok(Ok(item)) = result {
                    let addrs = state
                        .with_current_relay_urls(item.into_endpoint_addr())
                        .addrs;
                    found.addrs.extend(&addrs - &addr.addrs);
                }
            }
        }
        knock(found).await;
    };
    n0_future::future::or(knock(addr.clone()), looked_up).await;
}

fn describe(addr: &EndpointAddr) -> String {
    let mut addresses: Vec<String> = addr.ip_addrs().map(ToString::to_string).collect();
    addresses.extend(addr.relay_urls().map(display_url));
    match addresses.as_slice() {
        [] => "no address".to_owned(),
        _ => addresses.join(", "),
    }
}

/// Returns the findings for a cause from which nothing is decided.
fn other(text: impl Into<String>) -> Vec<Finding> {
    vec![("other", String::new(), text.into())]
}

fn closed() -> Failure {
    ("closed", None, other("this endpoint is closed"))
}

/// Returns whether the peer has failed to prove that it has the NodeId that was dialled.
fn is_wrong_node(error: &TransportError) -> bool {
    let tls = error.crypto.as_ref().and_then(|tls| tls.downcast_ref());
    matches!(tls, Some(rustls::Error::InvalidCertificate(_)))
}

fn dial_error(error: &ConnectError, target: &str, watch: &Watch) -> Failure {
    let quic = match error {
        ConnectError::Connection { source, .. } => Some(source),
        ConnectError::Connecting {
            source: ConnectingError::ConnectionError { source, .. },
            ..
        } => Some(source),
        ConnectError::Connecting {
            source: ConnectingError::LocallyRejected { .. },
            ..
        }
        | ConnectError::Connect {
            source: ConnectWithOptsError::LocallyRejected { .. },
            ..
        } => {
            let text = "the peer is on this node's own deny list";
            return ("refused", Some(close::BANNED.into()), other(text));
        }
        ConnectError::Connect {
            source: ConnectWithOptsError::EndpointClosed { .. },
            ..
        } => return closed(),
        _ => None,
    };
    match quic {
        Some(ConnectionError::ApplicationClosed(close)) => {
            let code = close.error_code.into_inner();
            // The peer is stopping or overloaded. Neither is a refusal of this NodeId.
            let transient = [close::GOING_AWAY, close::NO_STREAM].map(u64::from);
            let kind = match transient.contains(&code) {
                true => "unreachable",
                false => "refused",
            };
            let reason = String::from_utf8_lossy(&close.reason);
            (kind, Some(code), other(reason))
        }
        // QUIC sends the first itself while an endpoint closes, or if it accepts no connections.
        // The second hides the peer's code before the handshake ends (RFC 9000, section 10.2.3),
        // which is earlier than any refusal of a NodeId.
        Some(ConnectionError::ConnectionClosed(close))
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED
                || close.error_code == TransportErrorCode::APPLICATION_ERROR =>
        {
            let text = "the peer is stopping or accepts no connections";
            ("unreachable", None, other(format!("{target}: {text}")))
        }
        Some(ConnectionError::LocallyClosed) => closed(),
        Some(error @ ConnectionError::TransportError(inner)) if is_wrong_node(inner) => {
            let finding = ("wrong_node", target.to_owned(), error.to_string());
            ("refused", None, vec![finding])
        }
        Some(
            error @ (ConnectionError::ConnectionClosed(_) | ConnectionError::TransportError(_)),
        ) => ("refused", None, other(format!("{target}: {error}"))),
        Some(ConnectionError::TimedOut) => ("unreachable", None, watch.report(None)),
        _ => ("unreachable", None, other(format!("{target}: {error:#}"))),
    }
}
