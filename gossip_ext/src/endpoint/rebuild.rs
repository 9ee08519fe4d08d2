//! Replaces the socket that talks to relays, as a last resort.
//!
//! The one iroh task that fills the queues of all relays can block on a dead relay for a minute or more
//! (docs/decisions/0008). The replacement has the same key and serves the same protocols on a free port. Direct
//! connections stay on the first socket. `broker/protocol/reachability.py` decides when a replacement is needed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use iroh::Watcher;
use iroh::protocol::Router;

use crate::endpoint::lifecycle;
use crate::endpoint::state::EndpointState;
use crate::net::core::Core;
use crate::net::sockets::{FIRST, Socket};
use crate::relay::client::Relays;
use crate::relay::loss;
use crate::runtime::error::Result;
use crate::wire::close;

/// How long the new socket may take to connect to a relay before relayed peers are made to reconnect.
const CONNECTS: Duration = Duration::from_secs(2);

/// Replaces the socket, and stores the result for [`Relays::take_rebuild_result`].
pub async fn make(state: Arc<EndpointState>, relays: Arc<Relays>) {
    let _turn = relays.turn().await;
    let made = replace(&state, &relays).await;
    relays.made(made.err().map(|error| format!("{error:?}")));
}

async fn replace(state: &EndpointState, relays: &Relays) -> Result<()> {
    let core = &state.core;
    if core.closed.load(Ordering::Acquire) {
        return Ok(());
    }
    let recipe = &state.recipe;
    let bound = recipe.settings.bind.iter();
    let anywhere: Vec<_> = bound.map(|addr| SocketAddr::new(addr.ip(), 0)).collect();
    let socket = recipe.socket(core.next_id(), &anywhere).await?;
    // Connect to the relays without waiting for iroh's report on which is nearest.
    relays.touch(&socket.iroh, relays.chosen());
    let router = lifecycle::router(state, &socket);
    tokio::spawn(bring_over(core.clone(), socket.clone()));
    match core.sockets.stand_in(socket, router) {
        Some((first, _)) if first.number == FIRST => relays.leave(&first.iroh).await,
        Some((replaced, router)) => {
            tokio::spawn(end(core.clone(), replaced.number, router));
        }
        None => (),
    }
    Ok(())
}

/// Closes the relayed connections of the old sockets. They are dead, because relays now deliver to the new socket.
/// Their peers reconnect when they notice.
async fn bring_over(core: Arc<Core>, to: Socket) {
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
    let _ = tokio::time::timeout(CONNECTS, connected).await;
    let links = core.links();
    for link in links.iter().filter(|link| link.socket != number) {
        if loss::relay_of(link).is_some() {
            core.counters.relay_cut.inc();
            link.abort(close::relay_lost(
                "this node has connected to its relays anew",
            ));
        }
    }
}

/// Closes an earlier replacement socket that has itself been replaced.
async fn end(core: Arc<Core>, number: u64, router: Router) {
    let links = core.links().into_iter();
    let links = links.filter(|link| link.socket == number);
    let ends = links.map(|link| link.finish(close::going_away()));
    n0_future::join_all(ends).await;
    // This fails only if the router's task panicked, and then there is nothing left to shut down.
    let _ = router.shutdown().await;
    core.sockets.closed(number);
}
