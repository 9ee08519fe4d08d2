//! Replaces the socket that dials and talks to relays. That is the only way to make iroh forget a peer's former
//! addresses, where another node may answer now (docs/decisions/0010).
//!
//! The replacement has the same key and serves the same protocols on a free port. Direct connections stay on the first
//! socket.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use iroh::Watcher;

use crate::endpoint::lifecycle;
use crate::endpoint::state::EndpointState;
use crate::net::core::Core;
use crate::net::router::Router;
use crate::net::sockets::{FIRST_SOCKET, Socket};
use crate::relay::loss;
use crate::runtime::error::Result;
use crate::wire::close;

/// How long the new socket may take to connect to a relay before relayed peers are made to reconnect.
const RELAY_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces the socket, with or without relays, so that the next dial uses only the addresses that it is given.
pub async fn forget_addresses(state: &EndpointState) -> Result<()> {
    let relays = state.relays.as_deref();
    let _updates = match relays {
        Some(relays) => Some(relays.lock_updates().await),
        None => None,
    };
    let core = &state.core;
    if core.closed.load(Ordering::Acquire) {
        return Ok(());
    }
    let factory = &state.factory;
    let bound = factory.settings.bind.iter();
    let free_ports: Vec<_> = bound.map(|addr| SocketAddr::new(addr.ip(), 0)).collect();
    let socket = factory.bind_socket(core.next_id(), &free_ports).await?;
    if let Some(relays) = relays {
        // Connect to the relays without waiting for iroh's report on which is nearest.
        relays.connect_to(&socket.iroh, relays.enabled());
        tokio::spawn(close_relayed_links(core.clone(), socket.clone()));
    }
    let router = lifecycle::spawn_router(state, &socket);
    match core.sockets.replace(socket, router) {
        Some((first, _)) if first.number == FIRST_SOCKET => {
            if let Some(relays) = relays {
                relays.remove_all(&first.iroh).await;
            }
        }
        Some((replaced, router)) => {
            tokio::spawn(close_replaced(core.clone(), replaced.number, router));
        }
        None => (),
    }
    Ok(())
}

/// Closes the relayed connections of the old sockets. They are dead, because relays now deliver to the new socket.
/// Their peers reconnect when they notice.
async fn close_relayed_links(core: Arc<Core>, to: Socket) {
    let mut home = to.iroh.home_relay_status();
    let number = to.number;
    drop(to); // holding it would keep the socket open
    let connected = async {
        while !home.get().iter().any(|relay| relay.is_connected()) {
            if home.updated().await.is_err() {
                return; // the socket has closed
            }
        }
    };
    // Continue after a timeout: those connections are dead either way.
    let _ = tokio::time::timeout(RELAY_CONNECT_TIMEOUT, connected).await;
    let links = core.links();
    for link in links.iter().filter(|link| link.socket != number) {
        if loss::current_relay(link).is_some() {
            core.counters.relay_cut.inc();
            link.abort(close::relay_lost(
                "this node has connected to its relays anew",
            ));
        }
    }
}

/// Closes an earlier replacement socket that has itself been replaced.
async fn close_replaced(core: Arc<Core>, number: u64, router: Router) {
    let links = core.links().into_iter();
    let links = links.filter(|link| link.socket == number);
    let ends = links.map(|link| link.finish(close::going_away()));
    n0_future::join_all(ends).await;
    router.shutdown().await;
    core.sockets.remove(number);
}
