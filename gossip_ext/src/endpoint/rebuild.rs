//! Another iroh endpoint in place of the one that talks to relays, where nothing less helps: the one task of iroh's that
//! fills the queues of all relays can wait for one that is dead, for a minute and more (docs/decisions/0008). It has the
//! same key and serves the same protocols, at a free port. What is direct stays where it is. Not here: whether one is
//! needed (broker/protocol/reachability.py).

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

/// For the stand-in to be connected to a relay, before whoever comes by relay is sent to it.
const CONNECTS: Duration = Duration::from_secs(2);

/// Makes one, and says how that went: [`Relays::rebuilt`].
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
    // Without waiting for a report on which relay is near.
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

/// What comes by relay comes to the stand-in from now on, so connections that go by one are dead on the others. Their
/// peers come back when they hear of it.
async fn bring_over(core: Arc<Core>, to: Socket) {
    let mut home = to.iroh.home_relay_status();
    let number = to.number;
    drop(to); // its socket stays open for as long as anybody has it
    let connected = async {
        while !home.get().iter().any(|relay| relay.is_connected()) {
            if home.updated().await.is_err() {
                return; // closed
            }
        }
    };
    // Too late is no matter: they have no other way.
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

/// Closes a stand-in that was replaced.
async fn end(core: Arc<Core>, number: u64, router: Router) {
    let links = core.links().into_iter();
    let links = links.filter(|link| link.socket == number);
    let ends = links.map(|link| link.finish(close::going_away()));
    n0_future::join_all(ends).await;
    // It fails only when the router's task panicked, and then there is nothing left to shut down.
    let _ = router.shutdown().await;
    core.sockets.closed(number);
}
