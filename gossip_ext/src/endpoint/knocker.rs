//! Finds out with knocks (`wire/knock.rs`) whether a peer is running, at a hundredth of a handshake's bytes.
//!
//! iroh sends no packets of ours, so knocks leave through *routes* of their own: a UDP socket for each IP family, and a
//! connection to each relay. All knocks of an endpoint share them, and a route that is not used closes.
//!
//! A firewall may pass handshakes and drop knocks. So a peer that is known to run is knocked at once (`Knocker::try_out`),
//! and until it has answered, the lack of an answer means nothing.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use iroh::{EndpointAddr, PublicKey, RelayUrl, TransportAddr};
use iroh_relay::protos::relay::{ClientToRelayMsg, RelayToClientMsg};
use n0_future::task::AbortOnDropHandle;
use n0_future::{SinkExt, StreamExt};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::net::addresses::without_fragment;
use crate::relay::fault::Cause;
use crate::relay::probe::Prober;
use crate::runtime::lock;
use crate::wire::knock::{self, Nonce};

/// How long a route stays open without a knock. It spans a spoke's backoff, because opening one to a relay costs 6 kB.
const ROUTE_LIFETIME: Duration = Duration::from_secs(60);

/// The most knocks that wait for one route. Further ones are lost, as they may be anywhere on their way.
const MAX_QUEUED: usize = 1_024;

/// How long connecting to a relay may take, on the slowest link.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The silence of a relay after which a knock comes with a ping, and the time that the relay then has to answer. TCP
/// would take minutes to give up a connection that a router has forgotten.
const PING_AFTER: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The pauses between the knocks of a trial, and its length. They outlast the losses at a hub whose fleet returns.
const TRIAL_PAUSES: [Duration; 5] = [Duration::from_secs(8); 5];
const TRIAL_TIMEOUT: Duration = Duration::from_secs(45);

/// The longest packet that is read. An answer has about 30 bytes.
const MAX_ANSWER_BYTES: usize = 128;

/// How an inquiry ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// A QUIC endpoint has answered.
    Answered,
    /// Knocks cannot tell whether the peer runs, because a relay turns them away or the network drops them.
    Unknown,
}

/// The inquiries in progress.
#[derive(Debug, Default)]
struct Inquiries(Mutex<HashMap<Nonce, oneshot::Sender<Reply>>>);

impl Inquiries {
    fn end(&self, nonce: Nonce, reply: Reply) {
        if let Some(waiting) = lock(&self.0).remove(&nonce) {
            let _ = waiting.send(reply);
        }
    }

    fn on_packet(&self, packet: &[u8]) {
        if let Some(nonce) = knock::answered_by(packet) {
            self.end(nonce, Reply::Answered);
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum RouteKey {
    /// The UDP socket with this local address.
    Udp(IpAddr),
    Relay(RelayUrl),
}

#[derive(Debug)]
struct Knock {
    nonce: Nonce,
    peer: PublicKey,
    to: TransportAddr,
}

#[derive(Debug)]
struct Route {
    queue: mpsc::Sender<Knock>,
    _task: AbortOnDropHandle<()>,
}

/// Sends the knocks of one endpoint.
#[derive(Debug)]
pub struct Knocker {
    /// The addresses that the endpoint is bound to. A knock must leave where a handshake would.
    local: Vec<IpAddr>,
    /// `None` if the endpoint uses no relays.
    prober: Option<Arc<Prober>>,
    inquiries: Arc<Inquiries>,
    routes: Mutex<HashMap<RouteKey, Route>>,
    /// The peers whose last trial has had no answer.
    unreached: Mutex<HashSet<PublicKey>>,
}

impl Knocker {
    /// Creates the knocker of an endpoint with these local addresses.
    pub fn new(bind: &[SocketAddr], prober: Option<Arc<Prober>>) -> Self {
        Self {
            local: bind.iter().map(SocketAddr::ip).collect(),
            prober,
            inquiries: Arc::default(),
            routes: Mutex::default(),
            unreached: Mutex::default(),
        }
    }

    /// Knocks at all of a peer's addresses and relays, and again after each pause, until there is a reply. It has no
    /// deadline.
    pub async fn wait_for(
        &self,
        peer: &EndpointAddr,
        pauses: impl IntoIterator<Item = Duration>,
    ) -> Reply {
        if peer.relay_urls().next().is_none() && lock(&self.unreached).contains(&peer.id) {
            return Reply::Unknown;
        }
        self.ask(peer, pauses).await
    }

    /// Finds out whether knocks reach a peer at an address where it has just completed a handshake.
    pub async fn try_out(&self, peer: PublicKey, address: SocketAddr) {
        lock(&self.unreached).insert(peer);
        let at = EndpointAddr::new(peer).with_ip_addr(address);
        if timeout(TRIAL_TIMEOUT, self.ask(&at, TRIAL_PAUSES))
            .await
            .is_ok()
        {
            lock(&self.unreached).remove(&peer);
        }
    }

    async fn ask(&self, peer: &EndpointAddr, pauses: impl IntoIterator<Item = Duration>) -> Reply {
        let (inquiry, reply) = Inquiry::begin(&self.inquiries);
        let knocks = async {
            self.knock(inquiry.nonce, peer);
            for pause in pauses {
                sleep(pause).await;
                self.knock(inquiry.nonce, peer);
            }
            std::future::pending().await
        };
        let reply = n0_future::future::or(reply, knocks).await;
        reply.unwrap_or(Reply::Unknown) // the sender goes only with the inquiry
    }

    /// Closes the routes.
    pub fn release(&self) {
        lock(&self.routes).clear();
    }

    fn knock(&self, nonce: Nonce, peer: &EndpointAddr) {
        let mut routes = lock(&self.routes);
        routes.retain(|_, route| !route.queue.is_closed());
        for to in &peer.addrs {
            let Some(key) = self.route_to(to) else {
                continue;
            };
            let route = routes.entry(key).or_insert_with_key(|key| self.open(key));
            let (peer, to) = (peer.id, to.clone());
            let _ = route.queue.try_send(Knock { nonce, peer, to });
        }
    }

    fn route_to(&self, to: &TransportAddr) -> Option<RouteKey> {
        match to {
            TransportAddr::Ip(at) => {
                let is_ipv4 = at.ip().to_canonical().is_ipv4();
                let local = self.local.iter().find(|ip| ip.is_ipv4() == is_ipv4)?;
                Some(RouteKey::Udp(*local))
            }
            TransportAddr::Relay(url) => Some(RouteKey::Relay(without_fragment(url))),
            _ => None,
        }
    }

    fn open(&self, key: &RouteKey) -> Route {
        let (queue, knocks) = mpsc::channel(MAX_QUEUED);
        let (key, prober, inquiries) = (key.clone(), self.prober.clone(), self.inquiries.clone());
        let task = tokio::spawn(async move {
            // After a failure, the next knock opens the route again.
            match (key, prober) {
                (RouteKey::Udp(local), _) => run_udp(local, knocks, &inquiries).await,
                (RouteKey::Relay(url), Some(prober)) => {
                    run_relay(&url, &prober, knocks, &inquiries).await
                }
                (RouteKey::Relay(_), None) => None,
            };
        });
        Route {
            queue,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

/// Keeps an inquiry in the table for as long as somebody waits for it.
struct Inquiry<'a> {
    table: &'a Inquiries,
    nonce: Nonce,
}

impl<'a> Inquiry<'a> {
    fn begin(table: &'a Inquiries) -> (Self, oneshot::Receiver<Reply>) {
        let (nonce, (sender, reply)) = (rand::random(), oneshot::channel());
        lock(&table.0).insert(nonce, sender);
        (Self { table, nonce }, reply)
    }
}

impl Drop for Inquiry<'_> {
    fn drop(&mut self) {
        lock(&self.table.0).remove(&self.nonce);
    }
}

async fn run_udp(
    local: IpAddr,
    mut knocks: mpsc::Receiver<Knock>,
    inquiries: &Inquiries,
) -> Option<()> {
    let socket = UdpSocket::bind((local, 0)).await.ok()?;
    let mut packet = [0; MAX_ANSWER_BYTES];
    let mut closes_at = Instant::now() + ROUTE_LIFETIME;
    loop {
        tokio::select! {
            knock = knocks.recv() => if let Knock { nonce, to: TransportAddr::Ip(at), .. } = knock? {
                closes_at = Instant::now() + ROUTE_LIFETIME;
                // An address without a route is one that does not answer.
                let _ = socket.send_to(&knock::encode(nonce), (at.ip().to_canonical(), at.port())).await;
            },
            // Windows reports a closed port as an error here.
            received = socket.recv_from(&mut packet) => if let Ok((size, _)) = received {
                inquiries.on_packet(&packet[..size]);
            },
            () = sleep_until(closes_at) => return None,
        }
    }
}

async fn run_relay(
    url: &RelayUrl,
    prober: &Prober,
    mut knocks: mpsc::Receiver<Knock>,
    inquiries: &Inquiries,
) -> Option<()> {
    let login = timeout(CONNECT_TIMEOUT, prober.log_in_to_knock(url));
    let mut client = match login.await.ok()? {
        Ok(client) => client,
        Err(fault) if matches!(fault.cause, Cause::Refused | Cause::Certificate) => {
            knocks.close();
            while let Some(knock) = knocks.recv().await {
                inquiries.end(knock.nonce, Reply::Unknown);
            }
            return None;
        }
        Err(_) => return None,
    };
    let (mut heard, mut used, mut pinged) = (Instant::now(), Instant::now(), None);
    loop {
        let closes_at = pinged.map_or(used + ROUTE_LIFETIME, |at| at + PING_TIMEOUT);
        let message = tokio::select! {
            knock = knocks.recv() => {
                let knock = knock?;
                used = Instant::now();
                if pinged.is_none() && heard.elapsed() >= PING_AFTER {
                    pinged = Some(used);
                    client.feed(ClientToRelayMsg::Ping(rand::random())).await.ok()?;
                }
                ClientToRelayMsg::Datagrams {
                    dst_endpoint_id: knock.peer,
                    datagrams: knock::encode(knock.nonce).into(),
                }
            }
            received = client.next() => {
                (heard, pinged) = (Instant::now(), None);
                match received?.ok()? {
                    RelayToClientMsg::Ping(data) => ClientToRelayMsg::Pong(data),
                    RelayToClientMsg::Datagrams { datagrams, .. } => {
                        inquiries.on_packet(&datagrams.contents);
                        continue;
                    }
                    _ => continue,
                }
            }
            () = sleep_until(closes_at) => return None,
        };
        timeout(PING_TIMEOUT, client.send(message))
            .await
            .ok()?
            .ok()?;
    }
}
