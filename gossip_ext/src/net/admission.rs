//! Admission control. Python supplies the access lists, and iroh consults them after each handshake, for every ALPN.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use iroh::endpoint::{
    AfterHandshakeOutcome, BeforeConnectOutcome, Connection, EndpointHooks, Side,
};
use iroh::{EndpointAddr, PublicKey};

use crate::net::gossip_peers::GossipPeers;
use crate::net::keys;
use crate::runtime::counters::Counters;
use crate::runtime::error::Result;
use crate::runtime::lock;
use crate::wire::alpn::GOSSIP_ALPN;
use crate::wire::close;
use crate::wire::token::decode_hex;

/// The most refused peers that are remembered until Python takes them. Further ones are only counted.
const MAX_REFUSED: usize = 64;

/// The rules for who may connect. `deny` takes precedence over `allow` and `open`.
#[derive(Debug, Default)]
pub struct AccessLists {
    /// Whether every peer that is not denied may connect.
    pub open: bool,
    /// The peers that may connect.
    pub allow: HashSet<PublicKey>,
    /// The peers that may neither connect nor be dialled.
    pub deny: HashSet<PublicKey>,
    /// Whether the node is starting or stopping. Peers that are not admitted are then closed with "going away".
    pub draining: bool,
}

/// The admission state of one endpoint.
#[derive(Debug)]
pub struct Admission {
    lists: RwLock<AccessLists>,
    /// The peers that may gossip, unless they are denied.
    pub peers: GossipPeers,
    counters: Arc<Counters>,
    /// The peers refused on `alkhub/1` and their close codes, oldest first, each pair once.
    refused: Mutex<Vec<(PublicKey, u32)>>,
}

impl Admission {
    /// Creates the admission state with its initial lists.
    pub fn new(lists: AccessLists, counters: Arc<Counters>) -> Self {
        Self {
            lists: RwLock::new(lists),
            peers: GossipPeers::default(),
            counters,
            refused: Mutex::default(),
        }
    }

    /// Replaces the access lists.
    pub fn replace(&self, lists: AccessLists) {
        *self.lists.write().unwrap_or_else(PoisonError::into_inner) = lists;
    }

    /// Parses NodeIds. Keys that are already listed are not validated again, which would dominate the time for a long
    /// list.
    pub fn keys(&self, ids: &[String]) -> Result<HashSet<PublicKey>> {
        let lists = self.lists.read().unwrap_or_else(PoisonError::into_inner);
        let known = |id: &String| {
            let bytes: [u8; 32] = decode_hex(id)?.try_into().ok()?;
            lists.allow.get(&bytes).or(lists.deny.get(&bytes)).copied()
        };
        ids.iter()
            .map(|id| known(id).map_or_else(|| keys::public(id), Ok))
            .collect()
    }

    /// Returns the close for a peer that is on the deny list, which applies to every ALPN.
    pub fn deny_list_refusal(&self, peer: &PublicKey) -> Option<close::Close> {
        let lists = self.lists.read().unwrap_or_else(PoisonError::into_inner);
        lists.deny.contains(peer).then(close::banned)
    }

    /// Returns the close with which this peer is refused on `alkhub/1`, or `None` if it is admitted.
    pub fn refusal(&self, peer: &PublicKey, incoming: bool) -> Option<close::Close> {
        let lists = self.lists.read().unwrap_or_else(PoisonError::into_inner);
        if lists.deny.contains(peer) {
            return Some(close::banned());
        }
        let admitted =
            !incoming || lists.open || lists.allow.contains(peer) || self.peers.allows_framed(peer);
        (!admitted).then(|| match lists.draining {
            true => close::going_away(),
            false => close::not_admitted(peer),
        })
    }

    /// Counts a refusal according to its close code.
    pub fn count(&self, refusal: &close::Close) {
        match refusal.code {
            close::BANNED => self.counters.refused_banned.inc(),
            close::GOING_AWAY => {}
            _ => self.counters.refused_not_admitted.inc(),
        }
    }

    /// Remembers a peer whose incoming connection was refused, for the log.
    pub fn remember(&self, peer: PublicKey, refusal: &close::Close) {
        let mut refused = lock(&self.refused);
        let entry = (peer, refusal.code);
        if refused.len() < MAX_REFUSED && !refused.contains(&entry) {
            refused.push(entry);
        }
    }

    /// Removes and returns the remembered peers with their close codes.
    pub fn take_refused(&self) -> Vec<(PublicKey, u32)> {
        std::mem::take(&mut *lock(&self.refused))
    }
}

/// The hook through which iroh consults [`Admission`]. The endpoint holds it, so it must not hold the endpoint.
#[derive(Debug)]
pub struct Hook(pub Arc<Admission>);

impl EndpointHooks for Hook {
    async fn before_connect<'a>(
        &'a self,
        remote: &'a EndpointAddr,
        alpn: &'a [u8],
    ) -> BeforeConnectOutcome {
        let denied = self.0.deny_list_refusal(&remote.id).is_some();
        // On `alkhub/1`, any peer that is not denied may be dialled.
        let may = !denied && (alpn != GOSSIP_ALPN || self.0.peers.refusal(&remote.id).is_none());
        match may {
            true => BeforeConnectOutcome::Accept,
            false => BeforeConnectOutcome::Reject,
        }
    }

    async fn after_handshake<'a>(&'a self, conn: &'a Connection) -> AfterHandshakeOutcome {
        let incoming = conn.side() == Side::Server;
        let peer = conn.remote_id();
        let refusal = match conn.alpn() {
            GOSSIP_ALPN => self
                .0
                .peers
                .register(conn, || self.0.deny_list_refusal(&peer)),
            _ => self.0.refusal(&peer, incoming),
        };
        let Some(refusal) = refusal else {
            return AfterHandshakeOutcome::Accept;
        };
        if incoming {
            self.0.count(&refusal);
            if conn.alpn() != GOSSIP_ALPN {
                self.0.remember(peer, &refusal);
            }
        }
        AfterHandshakeOutcome::Reject {
            error_code: refusal.code.into(),
            reason: refusal.reason.into_bytes(),
        }
    }
}
