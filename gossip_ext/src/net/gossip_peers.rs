//! The peers that may gossip with this endpoint, and their connections, so that a peer can be disconnected as soon as
//! it is removed from the list. This module does not depend on swarms.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use iroh::PublicKey;
use iroh::endpoint::{Connection, WeakConnectionHandle};
use tokio::time::Instant;

use crate::net::paths;
use crate::net::stats::{ConnectionSnapshot, QuicTotals};
use crate::runtime::lock;
use crate::wire::close::{self, Close};

/// The most open gossip connections with one peer. Two are common when both sides dial at once, and a new dial leaves
/// the older connection behind. A peer that opens more loses its oldest.
const MAX_CONNECTIONS_PER_PEER: usize = 4;

/// The last observed value of one of a connection's QUIC counters, and when it changed.
#[derive(Debug, Clone, Copy)]
pub struct ObservedCounter {
    count: u64,
    /// When the counter was last seen to change.
    pub at: Instant,
}

impl ObservedCounter {
    fn new(at: Instant) -> Self {
        Self { count: 0, at }
    }

    fn observe(&mut self, count: u64, now: Instant) {
        if count != self.count {
            *self = Self { count, at: now };
        }
    }
}

/// One gossip connection and its observed activity. The handle is weak so that the connection ends when its link drops
/// it.
#[derive(Debug, Clone)]
pub struct PeerConnection {
    /// A weak handle to the connection.
    pub handle: WeakConnectionHandle,
    /// The peer's NodeId.
    pub peer: PublicKey,
    /// When the handshake completed.
    pub opened: Instant,
    /// Frames sent that the peer's QUIC must acknowledge: stream data and pings.
    pub ack_eliciting: ObservedCounter,
    /// Since when such frames have gone unacknowledged.
    pub unanswered_since: Option<Instant>,
    /// UDP datagrams received, which show that the peer is alive.
    pub received: ObservedCounter,
    /// Stream frames sent, which show that the peer is reading.
    pub written: ObservedCounter,
    /// Stream frames received.
    pub read: ObservedCounter,
    /// The round-trip time of the current path.
    pub round_trip: Duration,
    /// Whether the current path is not direct.
    pub relayed: bool,
    /// The QUIC totals at the last snapshot.
    quic: QuicTotals,
    congestion: Arc<AtomicU64>,
}

impl PeerConnection {
    fn new(connection: &Connection) -> Self {
        let now = Instant::now();
        Self {
            handle: connection.weak_handle(),
            peer: connection.remote_id(),
            opened: now,
            ack_eliciting: ObservedCounter::new(now),
            unanswered_since: None,
            received: ObservedCounter::new(now),
            written: ObservedCounter::new(now),
            read: ObservedCounter::new(now),
            round_trip: Duration::ZERO,
            relayed: false,
            quic: QuicTotals::default(),
            congestion: Arc::default(),
        }
    }

    /// Returns the connection, unless it has ended.
    pub fn connection(&self) -> Option<Connection> {
        self.handle
            .upgrade()
            .filter(|connection| connection.close_reason().is_none())
    }

    /// Takes a snapshot of the connection. Returns `None` if the connection has been dropped.
    fn snapshot(&mut self) -> Option<ConnectionSnapshot> {
        let snapshot = ConnectionSnapshot::take(&self.handle.upgrade()?, &self.congestion);
        self.quic = snapshot.quic;
        Some(snapshot)
    }

    /// Adds the connection's QUIC totals to `ended`. Always returns false, for use in `retain`.
    fn retire(&mut self, ended: &mut QuicTotals) -> bool {
        self.snapshot();
        ended.add(&self.quic);
        false
    }

    /// Closes the connection if it is still open.
    pub fn close(&self, close: &Close) {
        if let Some(connection) = self.connection() {
            connection.close(close.code.into(), close.reason.as_bytes());
        }
    }

    /// Updates the observed activity from QUIC's counters. Returns false if the connection has ended.
    fn observe(&mut self, now: Instant, pause: Duration) -> bool {
        let Some(connection) = self.connection() else {
            return false;
        };
        let stats = connection.stats();
        let snapshot = ConnectionSnapshot::take(&connection, &self.congestion);
        (self.quic, self.round_trip) = (snapshot.quic, snapshot.rtt);
        self.relayed = snapshot.path != "direct";
        // Pure acknowledgements are never acknowledged, so they are not counted. Other frames are resent until they
        // are.
        let ack_eliciting = stats.frame_tx.stream + stats.frame_tx.ping;
        self.ack_eliciting.observe(ack_eliciting, now);
        self.received.observe(stats.udp_rx.datagrams, now);
        if self.received.at == now {
            self.unanswered_since = None;
        } else if let Some(since) = &mut self.unanswered_since {
            *since = (*since + pause).min(now);
        } else if self.ack_eliciting.at == now {
            self.unanswered_since = Some(now);
        }
        self.written.observe(stats.frame_tx.stream, now);
        self.read.observe(stats.frame_rx.stream, now);
        true
    }
}

#[derive(Debug, Default)]
struct State {
    allowed: HashSet<PublicKey>,
    /// Whether the allowed peers may also connect on `alkhub/1`.
    framed: bool,
    /// The peers that are blocked for invalid messages, each with the ids of the swarms that blocked it.
    blocked: HashMap<PublicKey, HashSet<u64>>,
    live: HashMap<PublicKey, Vec<PeerConnection>>,
    /// The QUIC totals of connections that have left `live`.
    ended: QuicTotals,
}

impl State {
    fn refusal(&self, peer: &PublicKey) -> Option<Close> {
        if self.blocked.contains_key(peer) {
            return Some(close::blocked());
        }
        (!self.allowed.contains(peer)).then(|| close::not_a_gossip_peer(peer))
    }

    fn disconnect(&mut self, peer: &PublicKey, close: &Close) -> usize {
        let mut live = self.live.remove(peer).unwrap_or_default();
        for live in &mut live {
            live.close(close);
            live.retire(&mut self.ended);
        }
        live.len()
    }
}

/// The gossip peers of one endpoint.
#[derive(Debug, Default)]
pub struct GossipPeers(Mutex<State>);

impl GossipPeers {
    /// Returns the close with which this peer is refused, or `None` if it may gossip.
    pub fn refusal(&self, peer: &PublicKey) -> Option<Close> {
        lock(&self.0).refusal(peer)
    }

    /// Sets whether gossip peers may also connect on `alkhub/1`.
    pub fn set_framed(&self, framed: bool) {
        lock(&self.0).framed = framed;
    }

    /// Returns whether this peer may connect on `alkhub/1` because it is a gossip peer.
    pub fn allows_framed(&self, peer: &PublicKey) -> bool {
        let state = lock(&self.0);
        state.framed && state.refusal(peer).is_none()
    }

    /// Registers a connection, or returns the close with which this list or `denied` refuses it. `denied` is called
    /// under the lock, so a concurrent change of the lists either refuses the connection here or finds it afterwards.
    pub fn register(
        &self,
        connection: &Connection,
        denied: impl FnOnce() -> Option<Close>,
    ) -> Option<Close> {
        let peer = connection.remote_id();
        let mut state = lock(&self.0);
        if let Some(refusal) = denied().or_else(|| state.refusal(&peer)) {
            return Some(refusal);
        }
        let State { live, ended, .. } = &mut *state;
        let live = live.entry(peer).or_default();
        live.retain_mut(|live| live.connection().is_some() || live.retire(ended));
        if live.len() >= MAX_CONNECTIONS_PER_PEER {
            let mut oldest = live.remove(0);
            oldest.close(&close::unused());
            oldest.retire(ended);
        }
        live.push(PeerConnection::new(connection));
        None
    }

    /// Updates the allowed peers and disconnects the removed ones. With `full`, `add` replaces the whole set. Returns
    /// the number of connections closed.
    pub fn admit(&self, add: HashSet<PublicKey>, remove: &HashSet<PublicKey>, full: bool) -> usize {
        let mut state = lock(&self.0);
        let mut gone: Vec<_> = remove.iter().copied().collect();
        if full {
            let before = std::mem::take(&mut state.allowed);
            gone.extend(before.difference(&add));
        }
        state.allowed.extend(add);
        gone.iter().for_each(|peer| {
            state.allowed.remove(peer);
        });
        gone.iter()
            .map(|peer| state.disconnect(peer, &close::removed_peer()))
            .sum()
    }

    /// Closes the connections of every peer for which `denied` returns a close. Returns their number.
    pub fn disconnect_denied(&self, denied: impl Fn(&PublicKey) -> Option<Close>) -> usize {
        let mut state = lock(&self.0);
        let peers: Vec<_> = state.live.keys().copied().collect();
        let cut = |peer: &PublicKey| denied(peer).map_or(0, |close| state.disconnect(peer, &close));
        peers.iter().map(cut).sum()
    }

    /// Disconnects a peer and refuses it until this swarm is left.
    pub fn block(&self, peer: PublicKey, swarm: u64) {
        let mut state = lock(&self.0);
        state.blocked.entry(peer).or_default().insert(swarm);
        state.disconnect(&peer, &close::blocked());
    }

    /// Lifts the blocks that a swarm has imposed. Call it when the swarm is left.
    pub fn unblock_all(&self, swarm: u64) {
        lock(&self.0).blocked.retain(|_, swarms| {
            swarms.remove(&swarm);
            !swarms.is_empty()
        });
    }

    /// Returns whether the peer has an open connection that satisfies `fresh`.
    pub fn connected(&self, peer: &PublicKey, fresh: impl Fn(&PeerConnection) -> bool) -> bool {
        let state = lock(&self.0);
        let live = state.live.get(peer);
        live.is_some_and(|live| {
            live.iter()
                .any(|live| live.connection().is_some() && fresh(live))
        })
    }

    /// Returns the shortest round trip of the connections with a peer, or `None` if there is none.
    pub fn round_trip(&self, peer: &PublicKey) -> Option<Duration> {
        let mut state = lock(&self.0);
        let live = state.live.get_mut(peer)?;
        live.iter_mut()
            .filter_map(PeerConnection::snapshot)
            .filter(|snapshot| snapshot.remote.is_some())
            .map(|snapshot| snapshot.rtt)
            .min()
    }

    /// Updates the activity of every connection, removes those that have ended, and returns the others, oldest first
    /// for each peer. `pause` is the time for which the runtime did not run, which is not counted against the peers.
    pub fn observe(&self, now: Instant, pause: Duration) -> Vec<PeerConnection> {
        let mut state = lock(&self.0);
        let State { live, ended, .. } = &mut *state;
        live.retain(|_, live| {
            live.retain_mut(|live| live.observe(now, pause) || live.retire(ended));
            !live.is_empty()
        });
        live.values().flatten().cloned().collect()
    }

    /// Returns a snapshot of each connection, and the QUIC totals of those that have ended. The totals miss what a
    /// connection did after its last snapshot, which covers half a second at most.
    pub fn snapshots(&self) -> (Vec<ConnectionSnapshot>, QuicTotals) {
        let mut state = lock(&self.0);
        let mut ended = state.ended;
        let mut snapshots = Vec::new();
        for live in state.live.values_mut().flatten() {
            match live.snapshot() {
                Some(snapshot) => snapshots.push(snapshot),
                None => ended.add(&live.quic),
            }
        }
        (snapshots, ended)
    }

    /// Returns whether an open connection has no direct path.
    pub fn has_relayed(&self) -> bool {
        let state = lock(&self.0);
        let live = state.live.values().flatten();
        live.filter_map(PeerConnection::connection)
            .any(|connection| paths::kind(&connection.paths()) == "relay")
    }

    /// Returns the number of open gossip connections.
    pub fn count(&self) -> usize {
        let state = lock(&self.0);
        let live = state.live.values().flatten();
        live.filter(|live| live.connection().is_some()).count()
    }
}
