//! The peers that may gossip with this endpoint, and their connections, so that a peer can be disconnected as soon as
//! it is removed from the list. This module does not depend on swarms.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::PublicKey;
use iroh::endpoint::{Connection, WeakConnectionHandle};
use tokio::time::Instant;

use crate::net::stats::{Quic, Reading};
use crate::wire::close::{self, Close};

/// The most open gossip connections with one peer. Two are common when both sides dial at once, and a new dial leaves
/// the older connection behind. A peer that opens more loses its oldest.
const CONNECTIONS_A_PEER: usize = 4;

/// The last observed value of one of a connection's QUIC counters, and when it changed.
#[derive(Debug, Clone, Copy)]
pub struct Seen {
    count: u64,
    /// When the counter was last seen to change.
    pub at: Instant,
}

impl Seen {
    fn new(at: Instant) -> Self {
        Self { count: 0, at }
    }

    fn look(&mut self, count: u64, now: Instant) {
        if count != self.count {
            *self = Self { count, at: now };
        }
    }
}

/// One gossip connection and its observed activity. The handle is weak so that the connection ends when its link drops
/// it.
#[derive(Debug, Clone)]
pub struct Live {
    /// A weak handle to the connection.
    pub handle: WeakConnectionHandle,
    /// The peer's NodeId.
    pub peer: PublicKey,
    /// When the handshake completed.
    pub opened: Instant,
    /// Frames sent that the peer's QUIC must acknowledge: stream data and pings.
    pub asked: Seen,
    /// Since when such frames have gone unacknowledged.
    pub unanswered: Option<Instant>,
    /// UDP datagrams received, which show that the peer is alive.
    pub heard: Seen,
    /// Stream frames sent, which show that the peer is reading.
    pub written: Seen,
    /// Stream frames received.
    pub read: Seen,
    /// The round-trip time of the current path.
    pub round_trip: Duration,
    /// Whether the current path is not direct.
    pub relayed: bool,
    /// The QUIC totals at the last snapshot.
    quic: Quic,
    congestion: Arc<AtomicU64>,
}

impl Live {
    fn new(connection: &Connection) -> Self {
        let now = Instant::now();
        Self {
            handle: connection.weak_handle(),
            peer: connection.remote_id(),
            opened: now,
            asked: Seen::new(now),
            unanswered: None,
            heard: Seen::new(now),
            written: Seen::new(now),
            read: Seen::new(now),
            round_trip: Duration::ZERO,
            relayed: false,
            quic: Quic::default(),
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
    fn reading(&mut self) -> Option<Reading> {
        let reading = Reading::of(&self.handle.upgrade()?, &self.congestion);
        self.quic = reading.quic;
        Some(reading)
    }

    /// Adds the connection's QUIC totals to `ended`. Always returns false, for use in `retain`.
    fn retire(&mut self, ended: &mut Quic) -> bool {
        self.reading();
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
    fn look(&mut self, now: Instant, pause: Duration) -> bool {
        let Some(connection) = self.connection() else {
            return false;
        };
        let stats = connection.stats();
        let reading = Reading::of(&connection, &self.congestion);
        (self.quic, self.round_trip) = (reading.quic, reading.rtt);
        self.relayed = reading.path != "direct";
        // Pure acknowledgements are never acknowledged, so they are not counted. Other frames are resent until they
        // are.
        let asked = stats.frame_tx.stream + stats.frame_tx.ping;
        self.asked.look(asked, now);
        self.heard.look(stats.udp_rx.datagrams, now);
        if self.heard.at == now {
            self.unanswered = None;
        } else if let Some(since) = &mut self.unanswered {
            *since = (*since + pause).min(now);
        } else if self.asked.at == now {
            self.unanswered = Some(now);
        }
        self.written.look(stats.frame_tx.stream, now);
        self.read.look(stats.frame_rx.stream, now);
        true
    }
}

#[derive(Debug, Default)]
struct State {
    allowed: HashSet<PublicKey>,
    /// Whether the allowed peers may also connect on `alkhub/1`.
    framed: bool,
    /// The peers that are blocked for invalid messages, each with the ids of the swarms that blocked it.
    shunned: HashMap<PublicKey, HashSet<u64>>,
    live: HashMap<PublicKey, Vec<Live>>,
    /// The QUIC totals of connections that have left `live`.
    ended: Quic,
}

impl State {
    fn refusal(&self, peer: &PublicKey) -> Option<Close> {
        if self.shunned.contains_key(peer) {
            return Some(close::shunned());
        }
        (!self.allowed.contains(peer)).then(|| close::no_peer(peer))
    }

    fn cut(&mut self, peer: &PublicKey, close: &Close) -> usize {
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
pub struct Peers(Mutex<State>);

impl Peers {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the close with which this peer is refused, or `None` if it may gossip.
    pub fn refusal(&self, peer: &PublicKey) -> Option<Close> {
        self.lock().refusal(peer)
    }

    /// Sets whether gossip peers may also connect on `alkhub/1`.
    pub fn frame(&self, framed: bool) {
        self.lock().framed = framed;
    }

    /// Returns whether this peer may connect on `alkhub/1` because it is a gossip peer.
    pub fn framed(&self, peer: &PublicKey) -> bool {
        let state = self.lock();
        state.framed && state.refusal(peer).is_none()
    }

    /// Registers a connection, or returns the close with which this list or `denied` refuses it. `denied` is called
    /// under the lock, so a concurrent change of the lists either refuses the connection here or finds it afterwards.
    pub fn enter(
        &self,
        connection: &Connection,
        denied: impl FnOnce() -> Option<Close>,
    ) -> Option<Close> {
        let peer = connection.remote_id();
        let mut state = self.lock();
        if let Some(refusal) = denied().or_else(|| state.refusal(&peer)) {
            return Some(refusal);
        }
        let State { live, ended, .. } = &mut *state;
        let live = live.entry(peer).or_default();
        live.retain_mut(|live| live.connection().is_some() || live.retire(ended));
        if live.len() >= CONNECTIONS_A_PEER {
            let mut oldest = live.remove(0);
            oldest.close(&close::unused());
            oldest.retire(ended);
        }
        live.push(Live::new(connection));
        None
    }

    /// Updates the allowed peers and disconnects the removed ones. With `full`, `add` replaces the whole set. Returns
    /// the number of connections closed.
    pub fn admit(&self, add: HashSet<PublicKey>, remove: &HashSet<PublicKey>, full: bool) -> usize {
        let mut state = self.lock();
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
            .map(|peer| state.cut(peer, &close::unpeered()))
            .sum()
    }

    /// Closes the connections of every peer for which `denied` returns a close. Returns their number.
    pub fn cut_denied(&self, denied: impl Fn(&PublicKey) -> Option<Close>) -> usize {
        let mut state = self.lock();
        let peers: Vec<_> = state.live.keys().copied().collect();
        let cut = |peer: &PublicKey| denied(peer).map_or(0, |close| state.cut(peer, &close));
        peers.iter().map(cut).sum()
    }

    /// Disconnects a peer and refuses it until this swarm is left.
    pub fn shun(&self, peer: PublicKey, swarm: u64) {
        let mut state = self.lock();
        state.shunned.entry(peer).or_default().insert(swarm);
        state.cut(&peer, &close::shunned());
    }

    /// Lifts the blocks that a swarm has imposed. Call it when the swarm is left.
    pub fn forgive(&self, swarm: u64) {
        self.lock().shunned.retain(|_, swarms| {
            swarms.remove(&swarm);
            !swarms.is_empty()
        });
    }

    /// Returns whether the peer has an open connection that satisfies `fresh`.
    pub fn connected(&self, peer: &PublicKey, fresh: impl Fn(&Live) -> bool) -> bool {
        let state = self.lock();
        let live = state.live.get(peer);
        live.is_some_and(|live| {
            live.iter()
                .any(|live| live.connection().is_some() && fresh(live))
        })
    }

    /// Updates the activity of every connection, removes those that have ended, and returns the others, oldest first
    /// for each peer. `pause` is the time for which the runtime did not run, which is not counted against the peers.
    pub fn look(&self, now: Instant, pause: Duration) -> Vec<Live> {
        let mut state = self.lock();
        let State { live, ended, .. } = &mut *state;
        live.retain(|_, live| {
            live.retain_mut(|live| live.look(now, pause) || live.retire(ended));
            !live.is_empty()
        });
        live.values().flatten().cloned().collect()
    }

    /// Returns a snapshot of each connection, and the QUIC totals of those that have ended. The totals miss what a
    /// connection did after its last snapshot, which covers half a second at most.
    pub fn readings(&self) -> (Vec<Reading>, Quic) {
        let mut state = self.lock();
        let mut ended = state.ended;
        let mut readings = Vec::new();
        for live in state.live.values_mut().flatten() {
            match live.reading() {
                Some(reading) => readings.push(reading),
                None => ended.add(&live.quic),
            }
        }
        (readings, ended)
    }

    /// Returns the number of open gossip connections.
    pub fn count(&self) -> usize {
        let state = self.lock();
        let live = state.live.values().flatten();
        live.filter(|live| live.connection().is_some()).count()
    }
}
