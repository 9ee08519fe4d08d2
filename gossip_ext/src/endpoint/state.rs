//! The state of a whole endpoint: its connection layer, plus the optional relay client and gossip.

use std::sync::{Arc, Mutex};

use iroh::EndpointAddr;

use crate::endpoint::factory::SocketFactory;
use crate::endpoint::findings::Dials;
use crate::endpoint::knocker::Knocker;
use crate::endpoint::server_configs::ServerConfigs;
use crate::gossip::overlay::Gossip;
use crate::net::core::Core;
use crate::relay::client::Relays;
use crate::runtime::lock;
use crate::wire::close;

/// The components of one bound endpoint.
#[derive(Debug)]
pub struct EndpointState {
    /// The connection layer.
    pub core: Arc<Core>,
    /// Creates the sockets.
    pub factory: SocketFactory,
    /// The settings of incoming connections; `None` if the endpoint accepts none.
    pub server_configs: Option<Arc<ServerConfigs>>,
    /// The relay client; `None` if the endpoint was bound without relays.
    pub relays: Option<Arc<Relays>>,
    /// What is known about the dials in progress.
    pub dials: Dials,
    /// Asks whether peers are running.
    pub knocker: Arc<Knocker>,
    /// `None` if gossip is disabled, and after close, because it holds a socket.
    gossip: Mutex<Option<Arc<Gossip>>>,
}

impl EndpointState {
    /// Combines the components of an endpoint.
    pub fn new(
        core: Arc<Core>,
        factory: SocketFactory,
        server_configs: Option<Arc<ServerConfigs>>,
        relays: Option<Arc<Relays>>,
        gossip: Option<Arc<Gossip>>,
    ) -> Self {
        let prober = relays.as_ref().map(|relays| relays.prober().clone());
        Self {
            knocker: Arc::new(Knocker::new(&factory.settings.bind, prober)),
            core,
            factory,
            server_configs,
            relays,
            dials: Dials::default(),
            gossip: Mutex::new(gossip),
        }
    }

    /// Returns the gossip state; `None` after close, or if gossip is disabled.
    pub fn gossip(&self) -> Option<Arc<Gossip>> {
        lock(&self.gossip).clone()
    }

    /// Drops the reference to the gossip state.
    pub fn release_gossip(&self) {
        *lock(&self.gossip) = None;
    }

    /// Drops everything that keeps a socket open.
    pub fn release(&self) {
        // A close that ran out of time leaves connections. Without their socket they have no timers, and never end.
        for link in self.core.links() {
            link.abort(close::going_away());
            self.core.unregister(&link);
        }
        (self.core.admission.peers).disconnect_denied(|_| Some(close::going_away()));
        self.release_gossip();
        self.core.sockets.release();
        self.factory.release();
        self.knocker.release();
    }

    /// Rewrites the relay URLs of an address to those under which iroh currently knows the relays.
    pub fn with_current_relay_urls(&self, addr: EndpointAddr) -> EndpointAddr {
        match &self.relays {
            Some(relays) => relays.with_current_relay_urls(addr),
            None => addr,
        }
    }
}
