//! Gossip on one endpoint: its swarms, its links to peers, and the dialling, accepting and reading of their
//! connections. `net/gossip_peers.rs` decides which peers may gossip, and `swarm.rs` holds the state of one swarm.

use std::collections::{HashMap, HashSet, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use iroh::address_lookup::EndpointInfo;
use iroh::address_lookup::memory::MemoryLookup;
use iroh::endpoint::{Connection, RecvStream};
use iroh::protocol::{AcceptError, ProtocolHandler};
use iroh::{EndpointAddr, PublicKey, SecretKey};
use iroh_gossip::proto::topic::InEvent;
use iroh_gossip::proto::{PeerData, TopicId};
use n0_future::StreamExt;
use tokio::sync::{Notify, OnceCell};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::gossip::link::{self, PeerLink};
use crate::gossip::message::{self, FramedMessage, Kind};
use crate::gossip::node::{Host, Node};
use crate::gossip::swarm::SwarmState;
use crate::net::admission::Admission;
use crate::net::gossip_peers::PeerConnection;
use crate::net::heartbeat::{self, Pace};
use crate::net::paths;
use crate::net::quic::RECEIVE_WINDOW;
use crate::net::receive_window::ReceiveWindow;
use crate::net::sockets::Sockets;
use crate::net::stream;
use crate::runtime::counters::{Counters, Traffic};
use crate::runtime::lock;
use crate::wire::alpn::GOSSIP_ALPN;
use crate::wire::close;
use crate::wire::frame::Decoder;

/// The allowed size limits of a gossip message. Below the range iroh-gossip panics; above it, one message occupies a
/// slow uplink for a second.
pub const MESSAGE_BYTES_RANGE: std::ops::RangeInclusive<usize> = 512..=65_536;

/// The most peers whose addresses are remembered. This covers a large cluster and takes a few MB.
const MAX_KNOWN_PEERS: usize = 10_000;

/// How long a peer may take to answer a dial. A relay path needs a second or two.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection that began on a relay may take to find a direct path.
pub const DIRECT_PATH_TIMEOUT: Duration = Duration::from_secs(4);

/// A connection on which this side has written within this time is reused to join another swarm. The peer of an older
/// one may have restarted elsewhere, so a new connection is dialled in addition.
const MAX_REUSE_IDLE: Duration = Duration::from_secs(3);

/// How long each step of closing may take before it is abandoned.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an incoming join request waits for this endpoint to join that swarm too. The hub invites both at once.
const JOIN_WAIT: Duration = Duration::from_secs(2);

/// Messages that are read from one stream before yielding to other tasks.
const MESSAGES_PER_TURN: u32 = 8;

/// The known addresses of gossip peers.
#[derive(Debug, Default)]
struct KnownAddresses {
    /// The peers whose addresses a hub reported, newest last. The addresses themselves are in the lookup.
    order: VecDeque<PublicKey>,
    known: HashSet<PublicKey>,
    /// The addresses that other members reported.
    from_swarms: HashMap<PublicKey, EndpointAddr>,
}

type Dial = Arc<OnceCell<bool>>;

/// The gossip state of one endpoint, shared by all its swarms.
#[derive(Debug)]
pub struct Gossip {
    /// The size limit of a gossip message, which is the same in the whole cluster.
    pub message_bytes: usize,
    /// The key that signs this endpoint's batches.
    pub secret: SecretKey,
    /// The endpoint's counters.
    pub counters: Arc<Counters>,
    /// The message and neighbour counters over all swarms.
    pub traffic: Traffic,
    /// Whether connections to peers other than hubs need a direct path.
    pub direct_only: AtomicBool,
    sockets: Arc<Sockets>,
    /// The endpoint's admission control, which also tracks the gossip connections.
    pub admission: Arc<Admission>,
    addresses: Mutex<KnownAddresses>,
    lookup: MemoryLookup,
    own_address: Mutex<PeerData>,
    round_trip: Mutex<Duration>,
    dials: Mutex<HashMap<PublicKey, Dial>>,
    links: Mutex<HashMap<PublicKey, Arc<PeerLink>>>,
    swarms: Mutex<HashMap<TopicId, Weak<SwarmState>>>,
    swarm_entered: Notify,
}

impl Gossip {
    /// Creates the state with no swarms. `lookup` must be the address lookup that the sockets were built with.
    pub fn new(
        sockets: Arc<Sockets>,
        message_bytes: usize,
        secret: SecretKey,
        lookup: MemoryLookup,
        admission: Arc<Admission>,
        counters: Arc<Counters>,
    ) -> Self {
        Self {
            message_bytes,
            secret,
            counters,
            traffic: Traffic::default(),
            direct_only: AtomicBool::new(false),
            sockets,
            admission,
            addresses: Mutex::default(),
            lookup,
            own_address: Mutex::default(),
            round_trip: Mutex::default(),
            dials: Mutex::default(),
            links: Mutex::default(),
            swarms: Mutex::default(),
            swarm_entered: Notify::new(),
        }
    }

    // Addresses.

    /// Records a peer's address as a hub reported it, replacing the previous one.
    pub fn learn(&self, addr: EndpointAddr) {
        let mut addresses = lock(&self.addresses);
        if !addresses.known.insert(addr.id) {
            addresses.order.retain(|peer| *peer != addr.id);
        }
        addresses.order.push_back(addr.id);
        if addresses.order.len() > MAX_KNOWN_PEERS
            && let Some(oldest) = addresses.order.pop_front()
        {
            addresses.known.remove(&oldest);
            self.lookup.remove_endpoint_info(oldest);
        }
        self.lookup.set_endpoint_info(addr);
    }

    /// Returns all known addresses of a peer. iroh itself consults the lookup only while it has no path, and it keeps a
    /// dead path for a while.
    pub fn address(&self, peer: PublicKey) -> EndpointAddr {
        let known = self.lookup.get_endpoint_info(peer);
        let address = known.map_or_else(|| peer.into(), EndpointInfo::into_endpoint_addr);
        let reported = lock(&self.addresses).from_swarms.get(&peer).cloned();
        address.with_addrs(reported.into_iter().flat_map(|reported| reported.addrs))
    }

    /// Returns this endpoint's address as it is announced to other members.
    pub fn own_address(&self) -> PeerData {
        lock(&self.own_address).clone()
    }

    /// Reads this endpoint's addresses, and notifies the swarms if they have changed.
    pub fn update_own_address(self: &Arc<Self>) {
        let Some(socket) = self.sockets.current() else {
            return;
        };
        let address = message::encode_address(&socket.iroh.addr());
        if std::mem::replace(&mut *lock(&self.own_address), address.clone()) != address {
            self.notify_swarms(&InEvent::UpdatePeerData(address));
        }
    }

    // Connections.

    /// Records the median round-trip time to the gossip peers.
    pub fn set_round_trip(&self, round_trip: Duration) {
        *lock(&self.round_trip) = round_trip;
    }

    /// Ensures a working connection to the peer, dialling if necessary. Returns false if that fails.
    pub async fn connect(self: &Arc<Self>, peer: PublicKey) -> bool {
        let fresh = |live: &PeerConnection| live.written.at.elapsed() < MAX_REUSE_IDLE;
        let linked = lock(&self.links).contains_key(&peer);
        (linked && self.admission.peers.connected(&peer, fresh)) || self.dial(peer).await
    }

    /// Dials a peer. Concurrent dials of the same peer, by different swarms, share one attempt.
    pub async fn dial(self: &Arc<Self>, peer: PublicKey) -> bool {
        let dial = lock(&self.dials).entry(peer).or_default().clone();
        let connected = *dial.get_or_init(|| self.dial_once(peer)).await;
        let mut dials = lock(&self.dials);
        if dials
            .get(&peer)
            .is_some_and(|here| Arc::ptr_eq(here, &dial))
        {
            dials.remove(&peer);
        }
        connected
    }

    async fn dial_once(self: &Arc<Self>, peer: PublicKey) -> bool {
        let connecting = async {
            let socket = self.sockets.current()?;
            let connecting = socket.iroh.connect(self.address(peer), GOSSIP_ALPN);
            let connection = socket.drain.until_released(connecting).await?;
            let window = ReceiveWindow::new(RECEIVE_WINDOW);
            connection
                .ok()
                .inspect(|one| heartbeat::start(one, Pace::PEER, window))
        };
        if let Ok(Some(connection)) = timeout(DIAL_TIMEOUT, connecting).await
            && self.adopt(connection).await
        {
            return true;
        }
        self.counters.gossip_dials_failed.inc();
        false
    }

    /// Uses a new connection, unless it needs a direct path and finds none.
    async fn adopt(self: &Arc<Self>, connection: Connection) -> bool {
        let mut changes = connection.path_events();
        let direct = async {
            while self.is_forbidden_relay(&connection) && changes.next().await.is_some() {}
        };
        if timeout(DIRECT_PATH_TIMEOUT, direct).await.is_err() {
            self.close_relayed(&connection);
        }
        if connection.close_reason().is_some() {
            return false;
        }
        self.link(connection.remote_id()).adopt(connection.clone());
        tokio::spawn(read_connection(self.clone(), connection));
        true
    }

    /// Returns whether a connection goes through a relay although it must be direct. A relay usually shares the hub's
    /// uplink, so forwarding through it costs more than the hub's own stream.
    pub fn is_forbidden_relay(&self, connection: &Connection) -> bool {
        let peer = connection.remote_id();
        let is_hub = |swarm: &Arc<SwarmState>| swarm.rules().hubs.contains(&peer);
        self.direct_only.load(Ordering::Relaxed)
            && paths::kind(&connection.paths()) != "direct"
            && !self.swarms().iter().any(is_hub)
    }

    /// Closes a connection because it has no direct path.
    pub fn close_relayed(&self, connection: &Connection) {
        self.counters.gossip_relayed.inc();
        let close = close::relayed();
        connection.close(close.code.into(), close.reason.as_bytes());
    }

    fn link(self: &Arc<Self>, peer: PublicKey) -> Arc<PeerLink> {
        let start = || {
            let link = Arc::new(PeerLink::new(peer));
            tokio::spawn(run_link(self.clone(), link.clone()));
            link
        };
        lock(&self.links).entry(peer).or_insert_with(start).clone()
    }

    /// Removes a link that has no connection left, and notifies the swarms.
    pub fn on_disconnected(self: &Arc<Self>, peer: &PublicKey) {
        lock(&self.links).remove(peer);
        for swarm in self.swarms() {
            self.node(&swarm).on_disconnected(*peer);
        }
    }

    // Messages.

    /// Counts a message that has arrived.
    pub fn count_in(&self, kind: Kind, bytes: usize) {
        if kind == Kind::Payload {
            self.traffic.gossip_data_in.inc();
            self.traffic.gossip_data_bytes_in.add(bytes as u64);
        } else {
            self.traffic.gossip_control_in.inc();
            self.traffic.gossip_control_bytes_in.add(bytes as u64);
        }
    }

    /// Waits, for a limited time, for the swarm's neighbours whose queues are full, except the payload's sender `from`.
    pub async fn wait_for_capacity(&self, swarm: &SwarmState, from: Option<&PublicKey>) {
        let full: Vec<_> = {
            let protocol = swarm.protocol();
            let links = lock(&self.links);
            let others = protocol
                .neighbours
                .iter()
                .filter(|peer| Some(*peer) != from);
            let links = others.filter_map(|peer| links.get(peer));
            links.filter(|link| link.is_full()).cloned().collect()
        };
        for link in full {
            link.wait_for_capacity().await;
        }
    }

    // Swarms.

    /// Locks the protocol of a swarm for one step.
    pub fn node<'a>(self: &'a Arc<Self>, swarm: &'a SwarmState) -> Node<'a, Arc<Self>> {
        Node::lock(self, swarm)
    }

    /// Adds a swarm. A previous swarm with the same id that is still being left ends immediately.
    pub fn add_swarm(self: &Arc<Self>, swarm: &Arc<SwarmState>) {
        let before = lock(&self.swarms).insert(swarm.topic_id, Arc::downgrade(swarm));
        if let Some(before) = before.as_ref().and_then(Weak::upgrade) {
            self.node(&before).quit();
        }
        self.swarm_entered.notify_waiters();
    }

    /// Removes a swarm that was left.
    pub fn remove_swarm(&self, swarm: &Arc<SwarmState>) {
        let mut swarms = lock(&self.swarms);
        let here = swarms.get(&swarm.topic_id);
        if here.is_some_and(|here| here.as_ptr() == Arc::as_ptr(swarm)) {
            swarms.remove(&swarm.topic_id);
        }
        self.admission.peers.unblock_all(swarm.id);
    }

    /// Returns the swarm with this id, if it is joined.
    pub fn swarm(&self, id: &TopicId) -> Option<Arc<SwarmState>> {
        lock(&self.swarms).get(id)?.upgrade()
    }

    /// Waits until the swarm with this id is joined.
    pub async fn wait_for_swarm(&self, id: &TopicId) -> Arc<SwarmState> {
        loop {
            let mut entered = pin!(self.swarm_entered.notified());
            entered.as_mut().enable();
            match self.swarm(id) {
                Some(swarm) => return swarm,
                None => entered.await,
            }
        }
    }

    /// Returns all joined swarms.
    pub fn swarms(&self) -> Vec<Arc<SwarmState>> {
        lock(&self.swarms)
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }

    fn notify_swarms(self: &Arc<Self>, event: &InEvent<PublicKey>) {
        for swarm in self.swarms() {
            self.node(&swarm).handle(event.clone());
        }
    }

    /// Leaves every swarm and hands the queued messages to QUIC, waiting at most [`CLOSE_TIMEOUT`] for each step.
    pub async fn close(&self) {
        let swarms = self.swarms();
        swarms.iter().for_each(|swarm| swarm.leave());
        let left = async {
            for swarm in &swarms {
                swarm.wait_until_left().await;
            }
        };
        // A timeout is harmless: the endpoint closes every connection afterwards.
        let _ = timeout(CLOSE_TIMEOUT, left).await;
        let links: Vec<_> = lock(&self.links).values().cloned().collect();
        let flushed = async {
            for link in links.iter().filter(|link| link.is_connected()) {
                link.flushed().await;
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, flushed).await;
    }
}

impl Host for Arc<Gossip> {
    fn node_id(&self) -> PublicKey {
        self.secret.public()
    }

    fn message_bytes(&self) -> usize {
        self.message_bytes
    }

    fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    fn round_trip(&self) -> Duration {
        *lock(&self.round_trip)
    }

    fn send(&self, peer: PublicKey, topic: TopicId, message: FramedMessage) -> bool {
        let (kind, bytes) = (message.kind, message.bytes.len() as u64);
        if !self.link(peer).send(topic, message) {
            return false;
        }
        if kind == Kind::Payload {
            self.traffic.gossip_data_out.inc();
            self.traffic.gossip_data_bytes_out.add(bytes);
        } else {
            self.traffic.gossip_control_out.inc();
            self.traffic.gossip_control_bytes_out.add(bytes);
        }
        true
    }

    fn finish(&self, peer: PublicKey, topic: TopicId) {
        if let Some(link) = lock(&self.links).get(&peer) {
            link.finish(topic);
        }
    }

    fn abandon(&self, peer: PublicKey, topic: TopicId) {
        if let Some(link) = lock(&self.links).get(&peer) {
            link.abandon(topic);
        }
    }

    fn learn_from_swarm(&self, peer: PublicKey, data: &PeerData) {
        if let Some(address) = message::decode_address(peer, data) {
            let known = &mut lock(&self.addresses).from_swarms;
            if known.len() >= MAX_KNOWN_PEERS {
                known.clear();
            }
            known.insert(peer, address);
        }
    }
}

/// Writes to a peer until no connection to it is left, and then notifies the swarms.
async fn run_link(gossip: Arc<Gossip>, link: Arc<PeerLink>) {
    let mut newest = link.watch_connection();
    if newest.borrow().is_none() {
        tokio::select! {
            _ = gossip.dial(link.peer) => {}
            _ = newest.changed() => {}
        }
    }
    loop {
        let connection = newest.borrow_and_update().clone();
        match connection.filter(|connection| connection.close_reason().is_none()) {
            Some(connection) => {
                link::write(&gossip.counters, &link, &connection, &mut newest).await
            }
            None => break,
        }
    }
    link.clear();
    gossip.on_disconnected(&link.peer);
}

/// Reads the streams of a connection until it ends.
async fn read_connection(gossip: Arc<Gossip>, connection: Connection) {
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            accepted = connection.accept_uni() => match accepted {
                Ok(stream) => {
                    streams.spawn(read_stream(gossip.clone(), connection.remote_id(), stream));
                }
                Err(_) => break,
            },
            Some(_) = streams.join_next() => {}
        }
    }
    // Data that arrived before the connection ended can still be read.
    streams.detach_all();
}

/// Hands the messages of one stream to their swarm. Ends with the stream, or at the first frame that is invalid.
async fn read_stream(gossip: Arc<Gossip>, peer: PublicKey, mut stream: RecvStream) -> Option<()> {
    let mut decoder = Decoder::new(gossip.message_bytes);
    let mut next = async || loop {
        if let Some(frame) = decoder.next_frame().ok()? {
            return Some(frame);
        }
        stream::read_into(&mut stream, &mut decoder).await.ok()??;
    };
    let topic = TopicId::from_bytes(next().await?[..].try_into().ok()?);
    let mut turn = 0;
    loop {
        let frame = next().await?;
        let kind = Kind::of(&frame);
        gossip.count_in(kind, frame.len());
        let swarm = match kind {
            Kind::Join => timeout(JOIN_WAIT, gossip.wait_for_swarm(&topic)).await.ok(),
            _ => gossip.swarm(&topic),
        };
        if let Some(swarm) = swarm {
            if kind == Kind::Payload {
                gossip.wait_for_capacity(&swarm, Some(&peer)).await;
            }
            gossip
                .node(&swarm)
                .on_message(peer, kind, message::decode(&frame)?, &frame);
        }
        turn = (turn + 1) % MESSAGES_PER_TURN;
        if turn == 0 {
            tokio::task::yield_now().await;
        }
    }
}

/// The handler of `/iroh-gossip/1` for iroh's routers. Shutting a router down does not end gossip, because the router
/// may only be replaced.
#[derive(Debug)]
pub struct Handler(pub Weak<Gossip>);

impl ProtocolHandler for Handler {
    async fn accept(&self, connection: Connection) -> Result<(), AcceptError> {
        if let Some(gossip) = self.0.upgrade() {
            gossip.adopt(connection).await;
        }
        Ok(())
    }
}
