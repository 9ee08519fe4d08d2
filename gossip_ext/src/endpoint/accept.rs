//! Accepts a socket's incoming connections and passes each to the handler of its ALPN. iroh's own router cannot give a
//! connection the QUIC settings that its dialler asks for.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::Incoming;
use iroh::protocol::DynProtocolHandler;
use tokio::task::JoinSet;

use crate::endpoint::server_configs::ServerConfigs;
use crate::net::core::Core;
use crate::net::open::FramedHandler;
use crate::net::quic::Profile;
use crate::net::router::Router;
use crate::net::sockets::Socket;
use crate::runtime::pacing::Waiting;
use crate::runtime::panics::PanicWatch;

/// The longest time that an incoming handshake may take, however slowly it advances.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The handlers of the protocols other than `alkhub/1`, by ALPN.
pub type Handlers = HashMap<&'static [u8], Box<dyn DynProtocolHandler>>;

#[derive(Debug)]
struct Routes {
    framed: FramedHandler,
    others: Handlers,
    configs: Arc<ServerConfigs>,
}

/// Starts accepting a socket's connections. Without `configs`, it refuses every one.
pub fn start(
    core: &Arc<Core>,
    socket: &Socket,
    configs: Option<Arc<ServerConfigs>>,
    others: Handlers,
) -> Router {
    let framed = FramedHandler {
        core: core.clone(),
        socket: socket.number,
    };
    let routes = configs.map(|configs| {
        Arc::new(Routes {
            framed,
            others,
            configs,
        })
    });
    let accepting = run(socket.iroh.clone(), routes);
    let core = Arc::downgrade(core);
    let panics = PanicWatch::start();
    let task = async move {
        accepting.await;
        // Closing a replaced socket aborts this task first, so that is no failure.
        if let Some(core) = core.upgrade() {
            let stopped = || "its QUIC driver has stopped".to_owned();
            core.fail(panics.latest().unwrap_or_else(stopped));
        }
    };
    Router::spawn(socket.iroh.clone(), socket.drain.clone(), task)
}

async fn run(socket: iroh::Endpoint, routes: Option<Arc<Routes>>) {
    let Some(routes) = routes else {
        while let Some(incoming) = socket.accept().await {
            incoming.refuse();
        }
        return;
    };
    let mut handlers = JoinSet::new(); // dropping it ends them
    let mut waiting = Waiting::<Incoming>::default();
    loop {
        while let Some(incoming) = waiting.pop_overdue() {
            routes.framed.core.counters.dials_turned_away.inc();
            incoming.ignore(); // a refusal would end the dial
        }
        tokio::select! {
            biased;
            Some(_) = handlers.join_next() => {}
            incoming = waiting.next() => drop(handlers.spawn(routes.clone().serve(incoming))),
            incoming = socket.accept() => match incoming {
                Some(incoming) => waiting.push(incoming),
                None => return,
            },
        }
    }
}

impl Routes {
    /// Completes the handshake and runs the connection's handler. A failed handshake is reported to the dialler only.
    async fn serve(self: Arc<Self>, incoming: Incoming) {
        let profile = Profile::requested_by(&incoming);
        let Ok(accepting) = incoming.accept_with(self.configs.get(profile)) else {
            return;
        };
        let Ok(Ok(connection)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting).await else {
            return;
        };
        match self.others.get(connection.alpn()) {
            Some(handler) => drop(handler.accept(connection).await),
            None => {
                let profile = profile.unwrap_or(Profile::Peer);
                self.framed.accept(connection, profile).await
            }
        }
    }
}
