//! Who may connect: three sets given by Python, asked by iroh after each handshake, for every ALPN.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use iroh::endpoint::{
    AfterHandshakeOutcome, BeforeConnectOutcome, Connection, EndpointHooks, Side,
};
use iroh::{EndpointAddr, PublicKey};

use crate::net::gossip_peers::Peers;
use crate::net::keys;
use crate::runtime::counters::Counters;
use crate::runtime::error::Result;
use crate::wire::alpn::{GOSSIP, PROBE};
use crate::wire::close;
use crate::wire::token::unhex;

/// Refused peers that are remembered until Python takes them. Further ones are only counted.
const MAX_REFUSED: usize = 64;

/// The sets. Deny beats allow beats open.
#[derive(Debug, Default)]
pub struct Sets {
    /// Everybody who is not denied may connect.
    pub open: bool,
    /// Those who may connect.
    pub allow: HashSet<PublicKey>,
    /// Those who may not, in either direction.
    pub deny: HashSet<PublicKey>,
    /// Whoever else comes is told that this node stops.
    pub draining: bool,
}

/// The live sets of one endpoint.
#[derive(Debug)]
pub struct Admission {
    sets: RwLock<Sets>,
    /// Who may gossip, out of those who are not denied.
    pub peers: Peers,
    /// This endpoint's own prober; `None`: nobody may probe.
    prober: Option<PublicKey>,
    counters: Arc<Counters>,
    /// The peers refused on `alkhub/1` and their close codes, oldest first, each pair once.
    refused: Mutex<Vec<(PublicKey, u32)>>,
}

impl Admission {
    /// With these sets.
    pub fn new(sets: Sets, counters: Arc<Counters>, prober: Option<PublicKey>) -> Self {
        Self {
            sets: RwLock::new(sets),
            peers: Peers::default(),
            prober,
            counters,
            refused: Mutex::default(),
        }
    }

    /// From now on these sets.
    pub fn replace(&self, sets: Sets) {
        *self.sets.write().unwrap_or_else(PoisonError::into_inner) = sets;
    }

    /// The keys of these NodeIds. Those in the sets are not checked anew, which takes most of the time of a long list.
    pub fn keys(&self, ids: &[String]) -> Result<HashSet<PublicKey>> {
        let sets = self.sets.read().unwrap_or_else(PoisonError::into_inner);
        let known = |id: &String| {
            let bytes: [u8; 32] = unhex(id)?.try_into().ok()?;
            sets.allow.get(&bytes).or(sets.deny.get(&bytes)).copied()
        };
        ids.iter()
            .map(|id| known(id).map_or_else(|| keys::public(id), Ok))
            .collect()
    }

    /// The close with which this peer is refused whatever it wants, or `None`.
    pub fn denial(&self, peer: &PublicKey) -> Option<close::Close> {
        let sets = self.sets.read().unwrap_or_else(PoisonError::into_inner);
        sets.deny.contains(peer).then(close::banned)
    }

    /// The close with which this peer is refused on `alkhub/1`, or `None`.
    pub fn refusal(&self, peer: &PublicKey, incoming: bool) -> Option<close::Close> {
        let sets = self.sets.read().unwrap_or_else(PoisonError::into_inner);
        if sets.deny.contains(peer) {
            return Some(close::banned());
        }
        let admitted =
            !incoming || sets.open || sets.allow.contains(peer) || self.peers.framed(peer);
        (!admitted).then(|| match sets.draining {
            true => close::going_away(),
            false => close::not_admitted(peer),
        })
    }

    /// The close with which whoever is not our prober is refused as such, or `None`.
    fn strange(&self, peer: &PublicKey) -> Option<close::Close> {
        (Some(*peer) != self.prober).then(|| close::not_admitted(peer))
    }

    /// Counts a refusal by its code.
    pub fn count(&self, refusal: &close::Close) {
        match refusal.code {
            close::BANNED => self.counters.refused_banned.inc(),
            close::GOING_AWAY => {}
            _ => self.counters.refused_not_admitted.inc(),
        }
    }

    /// Remembers a peer whose incoming connection was refused, for the log.
    pub fn remember(&self, peer: PublicKey, refusal: &close::Close) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = (peer, refusal.code);
        if refused.len() < MAX_REFUSED && !refused.contains(&entry) {
            refused.push(entry);
        }
    }

    /// Removes and returns the remembered peers with their close codes.
    pub fn take_refused(&self) -> Vec<(PublicKey, u32)> {
        std::mem::take(&mut *self.refused.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Admission as iroh asks for it. It must not hold the endpoint: the endpoint holds it.
#[derive(Debug)]
pub struct Hook(pub Arc<Admission>);

impl EndpointHooks for Hook {
    async fn before_connect<'a>(
        &'a self,
        remote: &'a EndpointAddr,
        alpn: &'a [u8],
    ) -> BeforeConnectOutcome {
        let denied = self.0.denial(&remote.id).is_some();
        // On `alkhub/1` whoever is not denied may be dialled.
        let may = !denied && (alpn != GOSSIP || self.0.peers.refusal(&remote.id).is_none());
        match may {
            true => BeforeConnectOutcome::Accept,
            false => BeforeConnectOutcome::Reject,
        }
    }

    async fn after_handshake<'a>(&'a self, conn: &'a Connection) -> AfterHandshakeOutcome {
        let incoming = conn.side() == Side::Server;
        let peer = conn.remote_id();
        let refusal = match conn.alpn() {
            GOSSIP => self.0.peers.enter(conn, || self.0.denial(&peer)),
            PROBE => self.0.strange(&peer),
            _ => self.0.refusal(&peer, incoming),
        };
        let Some(refusal) = refusal else {
            return AfterHandshakeOutcome::Accept;
        };
        if incoming {
            self.0.count(&refusal);
            if conn.alpn() != GOSSIP && conn.alpn() != PROBE {
                self.0.remember(peer, &refusal);
            }
        }
        AfterHandshakeOutcome::Reject {
            error_code: refusal.code.into(),
            reason: refusal.reason.into_bytes(),
        }
    }
}
