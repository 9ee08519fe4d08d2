//! Access control of the relay server: which NodeIds may connect, and which are connected.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use iroh::PublicKey;
use iroh_relay::server::{Access, AccessControl, ClientRequest, ConnectionId};

use crate::runtime::counters::Counter;
use crate::wire::token;

const NOT_ADMITTED: &str =
    "this NodeId is not on the relay's list; whoever runs the relay can admit it";

#[derive(Debug, Default)]
struct State {
    open: bool,
    allow: HashSet<PublicKey>,
    /// The number of open connections of each admitted NodeId.
    live: HashMap<PublicKey, usize>,
    /// The NodeIds that were admitted with a token, each with the sponsor that signed it.
    guests: HashMap<PublicKey, PublicKey>,
}

impl State {
    fn is_listed(&self, id: &PublicKey) -> bool {
        self.open || self.allow.contains(id)
    }

    fn admits(&self, id: &PublicKey) -> bool {
        let sponsor = self.guests.get(id);
        self.is_listed(id) || sponsor.is_some_and(|sponsor| self.is_listed(sponsor))
    }

    fn enter(&mut self, id: PublicKey, token: Option<String>) -> bool {
        if !self.admits(&id) {
            let sponsor = token.and_then(|token| token::sponsor(&token, &id));
            let Some(sponsor) = sponsor.filter(|sponsor| self.is_listed(sponsor)) else {
                return false;
            };
            self.guests.insert(id, sponsor);
        }
        *self.live.entry(id).or_default() += 1;
        true
    }

    fn leave(&mut self, id: PublicKey) {
        if let Some(count) = self.live.get_mut(&id) {
            *count -= 1;
            if *count == 0 {
                self.live.remove(&id);
                self.guests.remove(&id);
            }
        }
    }
}

/// The allow list of one relay. It can be replaced while the relay runs.
#[derive(Debug, Default)]
pub struct AllowList {
    state: Mutex<State>,
    /// Connections that were admitted.
    pub accepted: Counter,
    /// Connections that were refused.
    pub refused: Counter,
    /// NodeIds that were disconnected because they are no longer admitted.
    pub cut: Counter,
}

impl AllowList {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the allow list. With `open`, every NodeId is admitted.
    pub fn replace(&self, open: bool, allow: HashSet<PublicKey>) {
        let mut state = self.lock();
        state.open = open;
        state.allow = allow;
    }

    /// Returns the connected NodeIds that are no longer admitted.
    pub fn no_longer_admitted(&self) -> Vec<PublicKey> {
        let state = self.lock();
        let live = state.live.keys();
        live.filter(|id| !state.admits(id)).copied().collect()
    }

    /// Returns the number of connected NodeIds and the number of their connections.
    pub fn connection_counts(&self) -> (usize, usize) {
        let state = self.lock();
        (state.live.len(), state.live.values().sum())
    }
}

impl AccessControl for AllowList {
    async fn on_connect(&self, request: &ClientRequest) -> Access {
        let id = request.endpoint_id();
        if self.lock().enter(id, request.auth_token()) {
            self.accepted.inc();
            Access::Allow
        } else {
            self.refused.inc();
            Access::Deny {
                reason: Some(NOT_ADMITTED.to_owned()),
            }
        }
    }

    fn on_disconnect(&self, endpoint_id: PublicKey, _: ConnectionId) {
        self.lock().leave(endpoint_id);
    }
}
