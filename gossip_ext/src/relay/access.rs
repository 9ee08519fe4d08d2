//! Access control of the relay server. It passes connections and datagrams to the [`Roster`], and carries out its
//! effects.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use iroh::PublicKey;
use iroh_relay::server::clients::Clients;
use iroh_relay::server::{Access, AccessControl, ClientRequest, ConnectionId, Metrics};
use tokio::sync::Notify;

use crate::relay::local::LocalClient;
use crate::relay::refusal::Refusal;
use crate::relay::roster::{Decision, Effect, Request, Roster};
use crate::runtime::counters::Counter;
use crate::runtime::lock;
use crate::wire::claim::{self, Claim};
use crate::wire::token;

/// The most connections that wait for a decision. Further ones are refused unless they can be decided immediately.
const MAX_WAITING: usize = 1_024;

/// The most refusals that are remembered until Python takes them. Further ones are only counted.
const MAX_REFUSALS: usize = 64;

/// How often closing a connection is retried. `iroh-relay` registers a connection slightly after it was admitted, so
/// one attempt can miss it.
const DISCONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How often hubs that have stayed away are looked for.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct State {
    roster: Roster,
    /// The relay's own connection; `None` until the server runs.
    local: Option<LocalClient>,
    waiting: HashMap<ConnectionId, Arc<Notify>>,
    /// The connections to close, with their NodeId and the time at which to do so.
    closing: HashMap<ConnectionId, (PublicKey, Instant)>,
    refusals: Vec<(PublicKey, Refusal)>,
}

/// The access control of one relay.
#[derive(Debug, Default)]
pub struct Gate {
    /// The public key of the secret in the relay's ticket. A hub that has the secret counts as listed.
    hub_key: Option<PublicKey>,
    state: Mutex<State>,
    /// Wakes the task that closes connections.
    has_closing: Arc<Notify>,
    /// Connections that were admitted.
    pub accepted: Counter,
    /// Connections that were refused.
    pub refused: Counter,
}

/// Removes a connection from the roster when it is refused, or when its client leaves during the wait.
struct Arrival<'a> {
    gate: &'a Gate,
    id: ConnectionId,
    is_admitted: bool,
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.gate.update(|state, now| {
            state.waiting.remove(&self.id);
            if !self.is_admitted {
                state.roster.on_departure(self.id, now);
            }
        });
    }
}

impl Gate {
    /// Creates a gate that admits only the holders of the relay's ticket.
    pub fn new(hub_key: Option<PublicKey>) -> Self {
        Self {
            hub_key,
            ..Self::default()
        }
    }

    /// Connects the gate to the running server, through which it talks to hubs and closes connections.
    pub fn attach(self: &Arc<Self>, clients: Clients, metrics: Arc<Metrics>) {
        let gate = Arc::downgrade(self);
        let local = LocalClient::register(&clients, metrics, move |sender, datagram| {
            if let Some(gate) = gate.upgrade() {
                gate.update(|state, now| state.roster.on_datagram(sender, datagram, now));
            }
        });
        self.update(|state, _| state.local = Some(local));
        let has_closing = self.has_closing.clone();
        tokio::spawn(close_connections(
            Arc::downgrade(self),
            clients,
            has_closing,
        ));
    }

    /// Changes the state, and carries out the effects of the change.
    fn update<T>(&self, change: impl FnOnce(&mut State, Instant) -> T) -> T {
        let mut state = lock(&self.state);
        let result = change(&mut state, Instant::now());
        for effect in std::mem::take(&mut state.roster.effects) {
            match effect {
                Effect::Send(to, datagram) => {
                    if let Some(local) = &state.local {
                        local.send(to, &datagram);
                    }
                }
                Effect::Disconnect(node, id, at) => {
                    state.closing.insert(id, (node, at));
                    self.has_closing.notify_one();
                }
                Effect::Wake(id) => {
                    if let Some(waiting) = state.waiting.get(&id) {
                        waiting.notify_one();
                    }
                }
            }
        }
        result
    }

    /// Replaces the allow list; with `open`, every NodeId is admitted. Returns how many NodeIds it disconnects.
    pub fn replace(&self, open: bool, allow: HashSet<PublicKey>) -> u64 {
        self.update(|state, now| {
            let before = state.roster.revoked;
            state.roster.replace(open, allow, now);
            state.roster.revoked - before
        })
    }

    /// Returns the number of connected NodeIds and the number of their connections.
    pub fn connection_counts(&self) -> (usize, usize) {
        self.update(|state, _| state.roster.connection_counts())
    }

    /// Returns the number of NodeIds that were disconnected because they are no longer admitted.
    pub fn revoked(&self) -> u64 {
        self.update(|state, _| state.roster.revoked)
    }

    /// Returns and clears the refused NodeIds with their reasons, oldest first and each pair once.
    pub fn take_refusals(&self) -> Vec<(PublicKey, Refusal)> {
        self.update(|state, _| std::mem::take(&mut state.refusals))
    }

    /// Parses a client's tokens and verifies their signatures. An invalid token counts as none.
    fn verify(&self, client: &ClientRequest) -> Request {
        let id = client.endpoint_id();
        let bearer = client.auth_token().unwrap_or_default();
        let (token, attached) = token::split(&bearer);
        let sponsor = token::sponsor(token, &id);
        let claim = match (sponsor, attached) {
            (None, _) => Claim::decode(token),
            (Some(_), Some(claim)) => Claim::decode(claim),
            (Some(_), None) => client
                .query_pairs()
                .find(|(name, _)| name == claim::QUERY_PARAMETER)
                .and_then(|(_, claim)| Claim::decode(&claim)),
        };
        let has_pass = match (&claim, &self.hub_key) {
            (Some(claim), Some(hub_key)) => claim.has_pass(hub_key, &sponsor.unwrap_or(id)),
            _ => false,
        };
        Request {
            id,
            sponsor,
            claim,
            has_pass,
        }
    }

    async fn admit(&self, id: ConnectionId, request: Request) -> Result<(), Refusal> {
        let mut arrival = Arrival {
            gate: self,
            id,
            is_admitted: false,
        };
        let changed = Arc::new(Notify::new());
        let is_full = self.update(|state, now| {
            state.roster.on_arrival(id, request, now);
            state.waiting.insert(id, changed.clone());
            state.waiting.len() > MAX_WAITING
        });
        loop {
            match self.update(|state, now| state.roster.decide(id, now)) {
                Decision::Admit => break,
                Decision::Refuse(refusal) => return Err(refusal),
                Decision::Wait(_) if is_full => return Err(Refusal::Busy),
                Decision::Wait(deadline) => {
                    let _ = tokio::time::timeout_at(deadline.into(), changed.notified()).await;
                }
            }
        }
        arrival.is_admitted = true;
        drop(arrival);
        Ok(())
    }
}

impl AccessControl for Gate {
    async fn on_connect(&self, client: &ClientRequest) -> Access {
        let request = self.verify(client);
        let owner = request.owner();
        let Err(refusal) = self.admit(client.connection_id(), request).await else {
            self.accepted.inc();
            return Access::Allow;
        };
        let refusal = match (refusal, self.hub_key) {
            (Refusal::NotListed, Some(_)) => Refusal::NoTicket,
            _ => refusal,
        };
        self.refused.inc();
        self.update(|state, _| {
            let entry = (owner, refusal);
            if state.refusals.len() < MAX_REFUSALS && !state.refusals.contains(&entry) {
                state.refusals.push(entry);
            }
        });
        Access::Deny {
            reason: Some(refusal.text().to_owned()),
        }
    }

    fn on_disconnect(&self, _: PublicKey, id: ConnectionId) {
        self.update(|state, now| {
            state.closing.remove(&id);
            state.roster.on_departure(id, now);
        });
    }
}

/// Closes connections when they are due, until the gate is dropped.
async fn close_connections(gate: Weak<Gate>, clients: Clients, has_closing: Arc<Notify>) {
    while let Some(gate) = gate.upgrade() {
        gate.update(|state, now| state.roster.expire(now));
        let closing = gate.update(|state, _| state.closing.clone());
        // The state is not locked here, because the server calls the gate while it holds its own locks.
        for (id, (node, at)) in &closing {
            if *at <= Instant::now() && clients.disconnect(*node, Some(*id)) {
                gate.update(|state, _| state.closing.remove(id));
            }
        }
        drop(gate);
        let pause = match closing.is_empty() {
            true => EXPIRY_INTERVAL,
            false => DISCONNECT_RETRY_INTERVAL,
        };
        let _ = tokio::time::timeout(pause, has_closing.notified()).await;
    }
}
