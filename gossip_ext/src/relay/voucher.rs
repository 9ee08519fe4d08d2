//! A hub's connections to its relays, over which it tells them whom it admits (docs/decisions/0024).
//!
//! iroh offers no access to an endpoint's own relay connection, and keeps it only to the home relay. The voucher
//! therefore connects to every relay itself, with a key that is derived from the hub's.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use iroh::{RelayUrl, SecretKey, Watcher};
use iroh_relay::client::Client;
use iroh_relay::protos::relay::{ClientToRelayMsg, RelayToClientMsg};
use n0_future::{SinkExt, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::net::core::Core;
use crate::relay::credentials::Credentials;
use crate::relay::diagnosis;
use crate::relay::tls::TrustRoots;
use crate::wire::token;
use crate::wire::vouch::{self, Answer, Membership, Message, Node, Vouched};

/// How long connecting to a relay may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a relay may take to accept a message, and to reply to one.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long it may take to reply when the hub's own relay connection has just changed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// How often an idle connection sends a frame that needs no reply. Otherwise the relay sends a ping after 16 to 20 s,
/// which with its reply costs twice as much.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The relay's silence after which the next keep-alive is a ping.
const MAX_SILENCE: Duration = Duration::from_secs(50);

/// The pause between attempts to connect is a quarter of the time without a connection, within these limits.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);

/// How often `Hello` is sent without a reply. Only `broker relay` replies.
const MAX_HELLOS: u8 = 3;

/// How often invites are checked for expiry while one admits somebody, and the endpoint for having closed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The identity with which a hub connects to its relays to vouch.
#[derive(Debug)]
pub struct Voucher {
    secret: SecretKey,
    token: String,
    credentials: Arc<Credentials>,
    trust_roots: TrustRoots,
    refusals: Refusals,
}

/// Receives the answers that refuse a NodeId, for the hub's log. Those that do not fit are dropped; the relay counts them.
pub type Refusals = mpsc::Sender<(Node, Answer)>;

impl Voucher {
    /// Creates the voucher of the hub with this key.
    pub fn new(
        hub: &SecretKey,
        credentials: Arc<Credentials>,
        trust_roots: TrustRoots,
        refusals: Refusals,
    ) -> Self {
        let secret = token::voucher(hub);
        Self {
            token: token::vouch(hub, &secret.public()),
            secret,
            credentials,
            trust_roots,
            refusals,
        }
    }

    /// Vouches at these relays until the endpoint closes.
    pub async fn run(
        self,
        core: Weak<Core>,
        urls: Vec<RelayUrl>,
        membership: watch::Receiver<Membership>,
    ) {
        let (voucher, home_changed) = (Arc::new(self), watch::Sender::new(()));
        let mut tasks = JoinSet::new(); // aborts its tasks when it is dropped
        for url in urls {
            tasks.spawn(
                voucher
                    .clone()
                    .serve(url, membership.clone(), home_changed.subscribe()),
            );
        }
        let mut was_connected = Vec::new();
        while let Some(socket) = core.upgrade().and_then(|core| core.sockets.current()) {
            let mut home = socket.iroh.home_relay_status();
            let closed = socket.iroh.closed();
            drop(socket); // holding it would keep the socket open
            let connected = home.get().into_iter().filter(|relay| relay.is_connected());
            let connected: Vec<_> = connected.map(|relay| relay.url().clone()).collect();
            if connected != was_connected && !connected.is_empty() {
                home_changed.send_replace(());
            }
            was_connected = connected;
            tokio::select! {
                Ok(_) = home.updated() => {}
                () = closed => sleep(MIN_RETRY_DELAY).await,
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Keeps a connection to one relay. When the hub has made a new connection of its own, the network or the relay
    /// has probably changed, so this one is tested or tried again immediately.
    async fn serve(
        self: Arc<Self>,
        url: RelayUrl,
        mut membership: watch::Receiver<Membership>,
        mut home_changed: watch::Receiver<()>,
    ) {
        let mut down_since = Instant::now();
        loop {
            let token = Some(self.credentials.guest_token(&self.token));
            let connecting = diagnosis::connect(&url, &self.secret, token, &self.trust_roots);
            // The hub's probes report why a relay cannot be used.
            if let Ok(Ok(client)) = timeout(CONNECT_TIMEOUT, connecting).await {
                let connected_at = Instant::now();
                Session::new(client, self.refusals.clone())
                    .run(&mut membership, &mut home_changed)
                    .await;
                if connected_at.elapsed() > POLL_INTERVAL {
                    down_since = Instant::now();
                }
            }
            let delay = (down_since.elapsed() / 4).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
            tokio::select! {
                Ok(()) = home_changed.changed() => {}
                () = sleep(delay) => {}
            }
        }
    }
}

/// One connection to a relay. Its methods return `None` when the connection has failed.
struct Session {
    client: Client,
    refusals: Refusals,
    vouched: Vouched,
    /// How often `Hello` may still be sent; 0 once the relay has confirmed it.
    hellos_left: u8,
    /// Changes that have not been sent yet. One message is sent at a time, and must be confirmed.
    changes: Vec<(Node, Answer)>,
    confirm_by: Option<Instant>,
    pong_by: Option<Instant>,
    heard_at: Instant,
    sent_at: Instant,
}

fn unix_time() -> f64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs_f64()
}

impl Session {
    fn new(client: Client, refusals: Refusals) -> Self {
        Self {
            client,
            refusals,
            vouched: Vouched::default(),
            hellos_left: MAX_HELLOS,
            changes: Vec::new(),
            confirm_by: None,
            pong_by: None,
            heard_at: Instant::now(),
            sent_at: Instant::now(),
        }
    }

    /// Answers the relay until the connection fails. A change that the relay does not confirm also ends it, because the
    /// relay asks about everybody again on the next connection.
    async fn run(
        mut self,
        membership: &mut watch::Receiver<Membership>,
        home_changed: &mut watch::Receiver<()>,
    ) -> Option<()> {
        self.keep_alive().await?;
        let mut replacements = 0;
        let mut expiry = tokio::time::interval(POLL_INTERVAL);
        expiry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let deadline = self.confirm_by.into_iter().chain(self.pong_by).min();
            tokio::select! {
                frame = self.client.next() => self.on_frame(frame?.ok()?, membership).await?,
                changed = membership.changed() => {
                    changed.ok()?;
                    let membership = membership.borrow_and_update();
                    self.changes.extend(self.vouched.changed_holders(&membership, unix_time()));
                    if replacements != membership.replacements {
                        replacements = membership.replacements;
                        self.changes.extend(self.vouched.changed_members(&membership));
                    }
                }
                _ = expiry.tick(), if self.vouched.has_holders() => {
                    self.changes.extend(self.vouched.changed_holders(&membership.borrow(), unix_time()));
                }
                Ok(()) = home_changed.changed(), if self.pong_by.is_none() => self.ping(CHECK_TIMEOUT).await?,
                () = sleep_until(deadline.unwrap_or(self.sent_at + KEEP_ALIVE_INTERVAL)) => match deadline {
                    Some(_) => return None,
                    None => self.keep_alive().await?,
                },
            }
            self.send_changes().await?;
        }
    }

    async fn on_frame(
        &mut self,
        frame: RelayToClientMsg,
        membership: &watch::Receiver<Membership>,
    ) -> Option<()> {
        (self.heard_at, self.pong_by) = (Instant::now(), None);
        let datagram = match frame {
            RelayToClientMsg::Ping(data) => return self.write(ClientToRelayMsg::Pong(data)).await,
            RelayToClientMsg::Datagrams {
                remote_endpoint_id,
                datagrams,
            } if remote_endpoint_id == vouch::relay_id() => datagrams.contents,
            _ => return Some(()),
        };
        match Message::decode(&datagram) {
            Some(Message::Received) => (self.hellos_left, self.confirm_by) = (0, None),
            Some(Message::Questions(questions)) => {
                // An answer is newer than any change that has not been sent yet.
                self.changes
                    .retain(|(node, _)| questions.iter().all(|(asked, _)| asked != node));
                let answer = |question: vouch::Question| {
                    (
                        question.0,
                        self.vouched
                            .answer(&membership.borrow(), question, unix_time()),
                    )
                };
                let answers: Vec<_> = questions.into_iter().map(answer).collect();
                for refusal in answers.iter().filter(|(_, answer)| !answer.admits()) {
                    let _ = self.refusals.try_send(*refusal);
                }
                self.send(&Message::Answers(answers)).await?;
            }
            _ if datagram == vouch::LIVENESS_CHECK => self.send(&Message::Alive).await?,
            _ => {}
        }
        Some(())
    }

    async fn keep_alive(&mut self) -> Option<()> {
        if self.hellos_left > 0 {
            self.hellos_left -= 1;
            self.send(&Message::Hello).await
        } else if self.heard_at.elapsed() > MAX_SILENCE {
            self.ping(REPLY_TIMEOUT).await
        } else {
            self.write(ClientToRelayMsg::Pong([0; 8])).await
        }
    }

    async fn ping(&mut self, limit: Duration) -> Option<()> {
        self.pong_by = Some(Instant::now() + limit);
        self.write(ClientToRelayMsg::Ping(rand::random())).await
    }

    async fn send_changes(&mut self) -> Option<()> {
        if self.confirm_by.is_none() && !self.changes.is_empty() {
            self.confirm_by = Some(Instant::now() + REPLY_TIMEOUT);
            let count = self.changes.len().min(vouch::MAX_ENTRIES);
            let message = Message::Changes(self.changes.drain(..count).collect());
            self.send(&message).await?;
        }
        Some(())
    }

    async fn send(&mut self, message: &Message) -> Option<()> {
        self.write(ClientToRelayMsg::Datagrams {
            dst_endpoint_id: vouch::relay_id(),
            datagrams: message.encode().into(),
        })
        .await
    }

    async fn write(&mut self, frame: ClientToRelayMsg) -> Option<()> {
        self.sent_at = Instant::now();
        timeout(REPLY_TIMEOUT, self.client.send(frame))
            .await
            .ok()?
            .ok()
    }
}
