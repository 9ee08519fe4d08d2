//! Accepts a socket's incoming connections and passes each to the handler of its ALPN. iroh's own router cannot give a
//! connection the QUIC settings that its dialler asks for.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{Accepting, Incoming, ServerConfig};
use iroh::protocol::DynProtocolHandler;
use n0_future::task::AbortOnDropHandle;
use tokio::task::JoinSet;

use crate::net::core::Core;
use crate::net::open::FramedHandler;
use crate::net::quic::Profile;
use crate::net::sockets::Socket;
use crate::wire::alpn::FRAMED_ALPN;

/// The longest time that an incoming handshake may take, however slowly it advances.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The handlers of the protocols other than `alkhub/1`, by ALPN.
pub type Handlers = HashMap<&'static [u8], Box<dyn DynProtocolHandler>>;

/// The task that accepts one socket's connections. It ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Router {
    socket: iroh::Endpoint,
    task: Arc<AbortOnDropHandle<()>>,
}

#[derive(Debug)]
struct Routes {
    framed: FramedHandler,
    others: Handlers,
    configs: Vec<(Profile, Arc<ServerConfig>)>,
}

impl Router {
    /// Starts accepting connections. Without `accept`, it refuses every one.
    pub fn spawn(core: &Arc<Core>, socket: &Socket, accept: bool, others: Handlers) -> Self {
        let alpns = others.keys().chain([&FRAMED_ALPN]);
        socket
            .iroh
            .set_alpns(alpns.map(|alpn| alpn.to_vec()).collect());
        let mut configs = Vec::new();
        for profile in [Profile::HubLink, Profile::MeteredHubLink] {
            let config = (socket.iroh)
                .create_server_config_builder(vec![FRAMED_ALPN.to_vec()])
                .set_transport_config(core.options.timeouts.transport(profile));
            configs.push((profile, Arc::new(config.build())));
        }
        let framed = FramedHandler {
            core: core.clone(),
            socket: socket.number,
        };
        let routes = Routes {
            framed,
            others,
            configs,
        };
        let task = tokio::spawn(run(socket.iroh.clone(), accept.then(|| Arc::new(routes))));
        Self {
            socket: socket.iroh.clone(),
            task: Arc::new(AbortOnDropHandle::new(task)),
        }
    }

    /// Stops accepting connections, and closes the socket.
    pub async fn shutdown(self) {
        self.task.abort();
        self.socket.close().await;
    }
}

async fn run(socket: iroh::Endpoint, routes: Option<Arc<Routes>>) {
    let mut handlers = JoinSet::new(); // dropping it ends them
    loop {
        tokio::select! {
            biased;
            Some(_) = handlers.join_next() => {}
            incoming = socket.accept() => match (incoming, &routes) {
                (Some(incoming), Some(routes)) => drop(handlers.spawn(routes.clone().serve(incoming))),
                (Some(incoming), None) => incoming.refuse(),
                (None, _) => return,
            },
        }
    }
}

impl Routes {
    /// Completes the handshake and runs the connection's handler. A failed handshake is reported to the dialler only.
    async fn serve(self: Arc<Self>, incoming: Incoming) {
        let profile = Profile::requested_by(&incoming);
        let Some(accepting) = self.accept(incoming, profile) else {
            return;
        };
        let Ok(Ok(connection)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting).await else {
            return;
        };
        match self.others.get(connection.alpn()) {
            Some(handler) => drop(handler.accept(connection).await),
            None => self.framed.accept(connection, profile).await,
        }
    }

    fn accept(&self, incoming: Incoming, profile: Profile) -> Option<Accepting> {
        match self.configs.iter().find(|(known, _)| *known == profile) {
            Some((_, config)) => incoming.accept_with(config.clone()).ok(),
            None => incoming.accept().ok(),
        }
    }
}
