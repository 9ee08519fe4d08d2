//! The state of a whole endpoint: its connection layer, plus the optional relay client and gossip.

use std::sync::{Arc, Mutex, PoisonError};

use iroh::EndpointAddr;

use crate::endpoint::factory::Recipe;
use crate::gossip::overlay::Gossip;
use crate::net::core::Core;
use crate::relay::client::Relays;

/// The components of one bound endpoint.
#[derive(Debug)]
pub struct EndpointState {
    /// The connection layer.
    pub core: Arc<Core>,
    /// How they are made.
    pub recipe: Recipe,
    /// Those that it uses; `None`: bound without.
    pub relays: Option<Arc<Relays>>,
    /// Until close, since it holds a socket; `None` also when it does not gossip.
    gossip: Mutex<Option<Arc<Gossip>>>,
}

impl EndpointState {
    /// Combines the components of an endpoint.
    pub fn new(
        core: Arc<Core>,
        recipe: Recipe,
        relays: Option<Arc<Relays>>,
        gossip: Option<Arc<Gossip>>,
    ) -> Self {
        Self {
            core,
            recipe,
            relays,
            gossip: Mutex::new(gossip),
        }
    }

    /// Gossip; `None` after close, and without gossip_message_bytes.
    pub fn gossip(&self) -> Option<Arc<Gossip>> {
        let gossip = self.gossip.lock();
        gossip.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Lets go of gossip.
    pub fn release_gossip(&self) {
        let gossip = self.gossip.lock();
        *gossip.unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Lets go of all that holds a socket.
    pub fn release(&self) {
        self.release_gossip();
        self.core.sockets.release();
        self.recipe.release();
    }

    /// An address as iroh is to be told.
    pub fn translate(&self, addr: EndpointAddr) -> EndpointAddr {
        match &self.relays {
            Some(relays) => relays.translate(addr),
            None => addr,
        }
    }
}
