//! Dials outgoing `alkhub/1` connections and explains why a dial failed.

use std::sync::Arc;
use std::time::Duration;

use iroh::EndpointAddr;
use iroh::endpoint::{
    ConnectError, ConnectWithOptsError, ConnectingError, ConnectionError, TransportErrorCode,
};
use n0_future::task::AbortOnDropHandle;

use crate::endpoint::state::EndpointState;
use crate::net::addresses;
use crate::net::open::open;
use crate::runtime::inbox::Item;
use crate::wire::alpn::ALPN;
use crate::wire::close;
use crate::wire::frame::Decoder;

/// Starts a task that, after a delay, finds out what is wrong with the relays of an address that is being dialled.
fn doubt(
    state: &EndpointState,
    addr: &EndpointAddr,
    after: Duration,
) -> Option<AbortOnDropHandle<Option<String>>> {
    let (relays, endpoint) = (state.relays.clone()?, state.core.endpoint()?);
    let urls: Vec<_> = addr.relay_urls().cloned().collect();
    if urls.is_empty() {
        return None;
    }
    Some(AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::time::sleep(after).await;
        relays.why(&endpoint, urls).await
    })))
}

/// Dials a peer and puts `OPENED` or `DIAL_FAILED` into the inbox.
pub async fn dial(state: Arc<EndpointState>, token: i64, addr: EndpointAddr, limit: Duration) {
    let core = &state.core;
    let whereto = describe(&addr);
    let doubt = doubt(&state, &addr, limit / 2);
    let addr = state.translate(addr);
    let Some(socket) = core.sockets.current() else {
        return; // The endpoint closed after the dial was requested, so nobody waits for the result.
    };
    let connected = tokio::time::timeout(limit, async {
        let quic = socket.iroh.connect(addr, ALPN).await?;
        let (send, recv) = quic.open_bi().await.map_err(ConnectError::from)?;
        Ok::<_, ConnectError>((quic, send, recv))
    });
    let (kind, code, message) = match connected.await {
        Ok(Ok((quic, send, recv))) => {
            let decoder = Decoder::new(core.options.bounds.frame);
            let number = socket.number;
            if open(core, number, quic.clone(), send, recv, decoder, Some(token)) {
                return;
            }
            let close = close::going_away();
            quic.close(close.code.into(), close.reason.as_bytes());
            ("closed", None, "this endpoint is closed".to_owned())
        }
        Ok(Err(error)) => dial_error(&error, &whereto),
        Err(_) => {
            let nobody = format!(
                "nobody answered at {whereto} within {} s",
                limit.as_secs_f64()
            );
            let why = doubt.filter(|doubt| doubt.is_finished());
            let why = match why {
                Some(why) => why.await.ok().flatten(),
                None => None,
            };
            let message = why.map_or_else(|| nobody.clone(), |why| format!("{nobody}; {why}"));
            ("unreachable", None, message)
        }
    };
    core.inbox.push(Item::DialFailed {
        token,
        kind,
        code,
        message,
    });
}

fn describe(addr: &EndpointAddr) -> String {
    let mut places: Vec<String> = addr.ip_addrs().map(ToString::to_string).collect();
    places.extend(
        addr.relay_urls()
            .map(|url| addresses::plain(url).to_string()),
    );
    match places.as_slice() {
        [] => "no address".to_owned(),
        _ => places.join(", "),
    }
}

fn dial_error(error: &ConnectError, whereto: &str) -> (&'static str, Option<u64>, String) {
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
            let text = "the peer is on this node's own deny list".to_owned();
            return ("refused", Some(close::BANNED.into()), text);
        }
        ConnectError::Connect {
            source: ConnectWithOptsError::EndpointClosed { .. },
            ..
        } => return ("closed", None, "this endpoint is closed".to_owned()),
        _ => None,
    };
    match quic {
        Some(ConnectionError::ApplicationClosed(close)) => {
            let code = close.error_code.into_inner();
            // The peer is stopping or overloaded. Neither is a refusal of this NodeId.
            let passes = [close::GOING_AWAY, close::NO_STREAM].map(u64::from);
            let kind = match passes.contains(&code) {
                true => "unreachable",
                false => "refused",
            };
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            (kind, Some(code), reason)
        }
        // QUIC sends this itself while an endpoint closes, or if it accepts no connections.
        Some(ConnectionError::ConnectionClosed(close))
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            let text = "it is stopping, or takes no connections";
            ("unreachable", None, format!("{whereto}: {text}"))
        }
        Some(ConnectionError::LocallyClosed) => {
            ("closed", None, "this endpoint is closed".to_owned())
        }
        Some(
            error @ (ConnectionError::ConnectionClosed(_) | ConnectionError::TransportError(_)),
        ) => ("refused", None, format!("{whereto}: {error}")),
        Some(ConnectionError::TimedOut) => {
            ("unreachable", None, format!("nobody answered at {whereto}"))
        }
        _ => ("unreachable", None, format!("{whereto}: {error:#}")),
    }
}
