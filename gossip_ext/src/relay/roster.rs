//! The relay server's decisions about who may be connected. This is a state machine without I/O or a clock;
//! `access.rs` carries out its effects.
//!
//! A NodeId is admitted if it is listed, or if a listed hub vouches for it. Of the programs that use one key, the
//! oldest that still answers is admitted.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use iroh::PublicKey;
use iroh_relay::server::ConnectionId;

use crate::relay::refusal::Refusal;
use crate::wire::claim::{Claim, Instance};
use crate::wire::vouch::{self, Answer, Message, Node, Question};

/// How long a hub's members stay admitted after the hub has disconnected.
const MEMBERSHIP_LEASE: Duration = Duration::from_secs(3600);

/// How long a connection waits for a hub that is not connected. The hub may be reconnecting at the same moment.
const HUB_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a connection waits for a hub's answer. iroh gives up on connecting after 10 s.
const HUB_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an older program with the same key has to show that it is still there.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a NodeId stays connected after its hub has stopped vouching, so that the hub's reason still reaches it.
const REVOCATION_DELAY: Duration = Duration::from_secs(1);

/// The most members that are remembered for one hub. The hub is asked about further ones each time that they connect.
const MAX_MEMBERS: usize = 65_536;

/// The most hubs that are remembered, beyond which one that disconnects is forgotten.
const MAX_HUBS: usize = 1_024;

/// The most connections of other NodeIds that share the admission of one that is not listed. A prober needs two.
const MAX_GUESTS: usize = 4;

/// A client that asks to be admitted, with its signatures verified.
#[derive(Debug)]
pub struct Request {
    /// The NodeId that connects.
    pub id: PublicKey,
    /// The NodeId that signed its `vouch1` token.
    pub sponsor: Option<PublicKey>,
    /// Its claim, which is the sponsor's if it has one. A plain iroh client presents none.
    pub claim: Option<Claim>,
    /// Whether the claim proves that its owner has the relay's ticket.
    pub has_pass: bool,
}

impl Request {
    /// Returns the NodeId of the program that connects, which for a prober or voucher is its sponsor.
    pub fn owner(&self) -> PublicKey {
        let sponsor = self.sponsor.filter(|_| self.claim.is_some());
        sponsor.unwrap_or(self.id)
    }

    fn instance(&self) -> Option<Instance> {
        self.claim.as_ref().map(|claim| claim.instance)
    }

    fn hubs(&self) -> &[PublicKey] {
        self.claim.as_ref().map_or(&[], |claim| &claim.hubs)
    }

    fn question(&self) -> Question {
        let proof = self.claim.as_ref().and_then(|claim| claim.proof);
        (*self.owner().as_bytes(), proof)
    }
}

/// The decision about a connection that has not been admitted yet.
#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    /// Admit it.
    Admit,
    /// Refuse it.
    Refuse(Refusal),
    /// Decide again at this time, or on [`Effect::Wake`].
    Wait(Instant),
}

/// An action for the caller to carry out.
#[derive(Debug)]
pub enum Effect {
    /// Send this datagram to a NodeId.
    Send(PublicKey, Vec<u8>),
    /// Close this connection at the given time.
    Disconnect(PublicKey, ConnectionId, Instant),
    /// Decide again about this waiting connection.
    Wake(ConnectionId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    Admitted,
    Closing,
}

#[derive(Debug)]
struct Connection {
    request: Request,
    phase: Phase,
    arrived: Instant,
    /// The answers of the connected hubs that it names.
    answers: HashMap<PublicKey, Answer>,
    /// When the older programs with its key were sent a liveness check.
    checked_rivals: Option<Instant>,
    /// The youngest program with the same key during whose life this connection has answered a liveness check.
    outlived: Option<Instance>,
}

#[derive(Debug, Clone, Copy)]
enum Presence {
    /// The hub's voucher has this NodeId and connection.
    Connected(PublicKey, ConnectionId),
    AwaySince(Instant),
}

#[derive(Debug)]
struct Hub {
    presence: Presence,
    has_pass: bool,
    /// The members for which the hub has vouched, connected or not. The hub reports changes while it is connected.
    members: HashSet<Node>,
    /// Questions that are sent one message at a time, so that they do not overrun a slow link.
    backlog: Vec<Question>,
}

/// The connections of a relay, and the hubs that vouch for them.
#[derive(Debug, Default)]
pub struct Roster {
    open: bool,
    allow: HashSet<PublicKey>,
    connections: HashMap<ConnectionId, Connection>,
    /// The connections by their own NodeId, oldest first.
    by_id: Index,
    /// The connections by [`Request::owner`].
    by_owner: Index,
    hubs: HashMap<PublicKey, Hub>,
    /// The effects that the caller has not taken yet.
    pub effects: Vec<Effect>,
    /// The number of NodeIds that were disconnected because they are no longer admitted.
    pub revoked: u64,
}

#[derive(Debug, Default)]
struct Index(HashMap<Node, Vec<ConnectionId>>);

impl Index {
    fn get(&self, node: &Node) -> &[ConnectionId] {
        self.0.get(node).map_or(&[], Vec::as_slice)
    }

    fn insert(&mut self, node: PublicKey, connection: ConnectionId) {
        self.0.entry(*node.as_bytes()).or_default().push(connection);
    }

    fn remove(&mut self, node: PublicKey, connection: ConnectionId) {
        if let Some(connections) = self.0.get_mut(node.as_bytes()) {
            connections.retain(|other| *other != connection);
            if connections.is_empty() {
                self.0.remove(node.as_bytes());
            }
        }
    }
}

impl Roster {
    /// Replaces the allow list, and disconnects the NodeIds that are no longer admitted.
    pub fn replace(&mut self, open: bool, allow: HashSet<PublicKey>, now: Instant) {
        (self.open, self.allow) = (open, allow);
        // A NodeId that has left the list may still be the member of a hub, which has never been asked.
        self.ask_again(|connection| connection.answers.is_empty());
        self.review(self.connections.keys().copied().collect(), now);
    }

    /// Returns the number of admitted NodeIds and the number of their connections.
    pub fn connection_counts(&self) -> (usize, usize) {
        let admitted = |id: &&ConnectionId| self.connections[*id].phase != Phase::Waiting;
        let counts = self
            .by_id
            .0
            .values()
            .map(|ids| ids.iter().filter(admitted).count());
        counts.fold((0, 0), |(nodes, all), count| {
            (nodes + count.min(1), all + count)
        })
    }

    /// Adds a connection that waits for a decision, and asks its hubs if that is necessary.
    pub fn on_arrival(&mut self, id: ConnectionId, mut request: Request, now: Instant) {
        if request.claim.is_none() && request.sponsor.is_none() {
            self.complete(&mut request);
        }
        if !self.is_listed(&request) {
            for hub in request.hubs() {
                self.ask(hub, vec![request.question()]);
            }
        }
        self.by_id.insert(request.id, id);
        self.by_owner.insert(request.owner(), id);
        let connection = Connection {
            request,
            phase: Phase::Waiting,
            arrived: now,
            answers: HashMap::new(),
            checked_rivals: None,
            outlived: None,
        };
        self.connections.insert(id, connection);
    }

    /// Removes a connection that has ended or was refused.
    pub fn on_departure(&mut self, id: ConnectionId, now: Instant) {
        let Some(Connection { request, .. }) = self.connections.remove(&id) else {
            return;
        };
        let owner = request.owner();
        self.by_id.remove(request.id, id);
        self.by_owner.remove(owner, id);
        self.wake(&owner);
        let presence = self.hubs.get(&owner).map(|hub| hub.presence);
        if matches!(presence, Some(Presence::Connected(_, voucher)) if voucher == id) {
            self.on_hub_departure(owner, now);
        }
    }

    /// Decides about a waiting connection.
    pub fn decide(&mut self, id: ConnectionId, now: Instant) -> Decision {
        let Some(connection) = self.connections.get(&id) else {
            return Decision::Refuse(Refusal::Busy);
        };
        if let Some(refusal) = self.refusal(connection) {
            let request = &connection.request;
            let timeout = match refusal {
                Refusal::HubSilent => HUB_ANSWER_TIMEOUT,
                _ if request.id != request.owner() => Duration::ZERO, // a prober wants the present state
                Refusal::HubNotConnected | Refusal::HubNotAdmitted => HUB_CONNECT_TIMEOUT,
                _ => Duration::ZERO,
            };
            return match connection.arrived + timeout {
                deadline if deadline > now => Decision::Wait(deadline),
                _ => Decision::Refuse(refusal),
            };
        }
        if self.has_too_many_guests(&connection.request) {
            return Decision::Refuse(Refusal::Busy);
        }
        let decision = self.decide_between_programs(id, now);
        if let (Decision::Admit, Some(connection)) = (&decision, self.connections.get_mut(&id)) {
            connection.phase = Phase::Admitted;
        }
        decision
    }

    /// Handles a datagram that a client has sent to the relay itself.
    pub fn on_datagram(&mut self, sender: PublicKey, datagram: &[u8], now: Instant) {
        let admitted = |id: &&ConnectionId| self.connections[*id].phase == Phase::Admitted;
        let Some(&id) = self.by_id.get(sender.as_bytes()).iter().rfind(admitted) else {
            return;
        };
        let request = &self.connections[&id].request;
        let owner = request.owner();
        // Only a listed NodeId can vouch, so that admission is not passed on from member to member.
        let may_vouch = owner != sender && (request.has_pass || self.lists(&owner));
        match Message::decode(datagram).filter(|_| may_vouch) {
            Some(Message::Hello) => self.on_hello(id, now),
            Some(Message::Answers(answers)) => {
                self.on_answers(owner, answers, now);
                self.ask_backlog(&owner);
            }
            Some(Message::Changes(answers)) => {
                self.on_answers(owner, answers, now);
                self.send(sender, &Message::Received);
            }
            _ => self.on_alive(id, owner),
        }
    }

    /// Forgets the hubs that have been away for too long, and disconnects their members.
    pub fn expire(&mut self, now: Instant) {
        let before = self.hubs.len();
        self.hubs.retain(|_, hub| match hub.presence {
            Presence::Connected(..) => true,
            Presence::AwaySince(since) => now < since + MEMBERSHIP_LEASE,
        });
        if self.hubs.len() != before {
            self.review(self.connections.keys().copied().collect(), now);
        }
    }

    // Admission by list and by hub.

    fn lists(&self, id: &PublicKey) -> bool {
        self.open || self.allow.contains(id)
    }

    /// Gives a connection without a token what is known of its NodeId. iroh presents no token at a URL that is not in
    /// its configuration, such as that of a relay which it has left or renewed.
    fn complete(&self, request: &mut Request) {
        let others = self.admitted(&request.id).map(|(_, other)| &other.request);
        let claims = others.filter_map(|other| Some((other.claim.clone()?, other.has_pass)));
        if let Some((claim, has_pass)) = claims.last() {
            (request.claim, request.has_pass) = (Some(claim), has_pass);
        }
    }

    fn is_listed(&self, request: &Request) -> bool {
        let sponsored = request.sponsor.is_some_and(|sponsor| self.lists(&sponsor));
        request.has_pass || sponsored || self.lists(&request.id)
    }

    /// Returns the state of a hub, if the hub is admitted.
    fn hub(&self, id: &PublicKey) -> Option<&Hub> {
        self.hubs
            .get(id)
            .filter(|hub| hub.has_pass || self.lists(id))
    }

    /// Returns why the connection's NodeId is not admitted, or `None` if it is.
    fn refusal(&self, connection: &Connection) -> Option<Refusal> {
        let request = &connection.request;
        if self.is_listed(request) {
            return None;
        }
        let Some(issuer) = request.hubs().first() else {
            return Some(Refusal::NotListed);
        };
        let mut answers = Vec::new();
        let (mut is_member, mut was_member, mut is_awaited) = (false, false, false);
        for id in request.hubs() {
            let Some(hub) = self.hub(id) else { continue };
            let is_connected = matches!(hub.presence, Presence::Connected(..));
            let is_remembered = hub.members.contains(request.owner().as_bytes());
            is_member |= is_remembered && is_connected;
            was_member |= is_remembered;
            match connection.answers.get(id) {
                // Only the hub that issued an invite knows it.
                Some(Answer::InviteUnknown) if id != issuer => {}
                Some(answer) => answers.push(*answer),
                None => is_awaited |= is_connected,
            }
        }
        if answers.contains(&Answer::Banned) {
            Some(Refusal::ByHub(Answer::Banned))
        } else if is_member || answers.iter().any(|answer| answer.admits()) {
            None
        } else if is_awaited {
            Some(Refusal::HubSilent)
        } else if was_member {
            None
        } else if let Some(answer) = answers.first() {
            Some(Refusal::ByHub(*answer))
        } else if self.hub(issuer).is_some() || self.lists(issuer) {
            Some(Refusal::HubNotConnected)
        } else {
            Some(Refusal::HubNotAdmitted)
        }
    }

    fn has_too_many_guests(&self, request: &Request) -> bool {
        let owner = request.owner();
        let guests = self.admitted(&owner).filter(|(_, other)| {
            other.request.id != owner && other.request.instance() == request.instance()
        });
        request.id != owner && !self.is_listed(request) && guests.count() >= MAX_GUESTS
    }

    /// Wakes those of these connections that wait, and closes at `close_at` those that are no longer admitted.
    fn review(&mut self, ids: Vec<ConnectionId>, close_at: Instant) {
        let mut revoked = HashSet::new();
        for id in ids {
            let connection = &self.connections[&id];
            match (connection.phase, self.refusal(connection)) {
                (Phase::Waiting, _) => self.effects.push(Effect::Wake(id)),
                (Phase::Closing, _) | (_, None | Some(Refusal::HubSilent)) => {}
                (Phase::Admitted, Some(_)) => {
                    revoked.insert(connection.request.id);
                    self.disconnect(id, close_at);
                }
            }
        }
        self.revoked += revoked.len() as u64;
    }

    fn disconnect(&mut self, id: ConnectionId, at: Instant) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.phase = Phase::Closing;
            self.effects
                .push(Effect::Disconnect(connection.request.id, id, at));
        }
    }

    // The conversation with hubs.

    fn send(&mut self, to: PublicKey, message: &Message) {
        self.effects.push(Effect::Send(to, message.encode()));
    }

    fn ask(&mut self, hub: &PublicKey, questions: Vec<Question>) {
        if let Some(Presence::Connected(voucher, _)) = self.hub(hub).map(|hub| hub.presence) {
            self.send(voucher, &Message::Questions(questions));
        }
    }

    fn ask_backlog(&mut self, id: &PublicKey) {
        if let Some(hub) = self.hubs.get_mut(id).filter(|hub| !hub.backlog.is_empty()) {
            let rest = hub.backlog.len().saturating_sub(vouch::MAX_ENTRIES);
            let questions = hub.backlog.split_off(rest);
            self.ask(id, questions);
        }
    }

    /// Discards the answers about the connections that `is_affected` selects, and asks their hubs again.
    fn ask_again(&mut self, is_affected: impl Fn(&Connection) -> bool) -> Vec<ConnectionId> {
        let affected = self.connections.iter().filter(|(_, connection)| {
            !self.is_listed(&connection.request) && is_affected(connection)
        });
        let ids: Vec<_> = affected.map(|(id, _)| *id).collect();
        let mut questions: HashMap<PublicKey, HashSet<Question>> = HashMap::new();
        for id in &ids {
            if let Some(Connection {
                request, answers, ..
            }) = self.connections.get_mut(id)
            {
                answers.clear();
                for hub in request.hubs() {
                    questions
                        .entry(*hub)
                        .or_default()
                        .insert(request.question());
                }
            }
        }
        for (id, mut questions) in questions {
            if let Some(hub) = self.hubs.get_mut(&id) {
                questions.extend(hub.backlog.drain(..));
                hub.backlog.extend(questions);
                self.ask_backlog(&id);
            }
        }
        ids
    }

    fn on_hello(&mut self, id: ConnectionId, now: Instant) {
        let request = &self.connections[&id].request;
        let (voucher, owner, has_pass) = (request.id, request.owner(), request.has_pass);
        self.send(voucher, &Message::Received);
        // The hub may have banned any member meanwhile. The connected ones stay until it has answered.
        let mut members = self
            .hubs
            .remove(&owner)
            .map(|hub| hub.members)
            .unwrap_or_default();
        members.retain(|member| !self.by_owner.get(member).is_empty());
        let hub = Hub {
            presence: Presence::Connected(voucher, id),
            has_pass,
            members,
            backlog: Vec::new(),
        };
        self.hubs.insert(owner, hub);
        if !self.open {
            let ids = self.ask_again(|connection| connection.request.hubs().contains(&owner));
            self.review(ids, now);
        }
    }

    fn on_hub_departure(&mut self, id: PublicKey, now: Instant) {
        let is_full = self.hubs.len() > MAX_HUBS;
        match self.hubs.get_mut(&id) {
            Some(hub) if !is_full => hub.presence = Presence::AwaySince(now),
            _ => drop(self.hubs.remove(&id)),
        }
        if !self.open {
            // The cluster's other hubs take over. Invites of this hub can no longer be redeemed.
            let ids = self.ask_again(|connection| connection.request.hubs().contains(&id));
            self.review(ids, now);
        }
    }

    fn on_answers(&mut self, from: PublicKey, answers: Vec<(Node, Answer)>, now: Instant) {
        let Some(hub) = self.hubs.get_mut(&from) else {
            return;
        };
        let mut affected = Vec::new();
        for (node, answer) in answers {
            let before = affected.len();
            for id in self.by_owner.get(&node) {
                let connection = self.connections.get_mut(id);
                if let Some(connection) =
                    connection.filter(|one| one.request.hubs().contains(&from))
                {
                    connection.answers.insert(from, answer);
                    affected.push(*id);
                }
            }
            if answer != Answer::Member {
                hub.members.remove(&node);
            } else if affected.len() > before && hub.members.len() < MAX_MEMBERS {
                hub.members.insert(node);
            }
        }
        self.review(affected, now + REVOCATION_DELAY);
    }

    // Several programs with one key.

    fn admitted(&self, owner: &PublicKey) -> impl Iterator<Item = (ConnectionId, &Connection)> {
        let ids = self.by_owner.get(owner.as_bytes()).iter();
        let connections = ids.map(|id| (*id, &self.connections[id]));
        connections.filter(|(_, connection)| connection.phase == Phase::Admitted)
    }

    fn wake(&mut self, owner: &PublicKey) {
        let ids = self.by_owner.get(owner.as_bytes()).iter();
        let waiting = ids.filter(|id| self.connections[*id].phase == Phase::Waiting);
        self.effects.extend(waiting.map(|id| Effect::Wake(*id)));
    }

    /// Refuses a connection while an older program with its key is alive. Otherwise it replaces the other programs.
    fn decide_between_programs(&mut self, id: ConnectionId, now: Instant) -> Decision {
        let connection = &self.connections[&id];
        let instance = connection.request.instance();
        if instance.is_none() {
            return Decision::Admit; // without a claim, a reconnection cannot be told from a second program
        }
        let owner = connection.request.owner();
        let rivals = self.admitted(&owner);
        let rivals: Vec<_> = rivals
            .filter(|(_, rival)| {
                rival
                    .request
                    .instance()
                    .is_some_and(|other| Some(other) != instance)
            })
            .collect();
        let older = || {
            rivals
                .iter()
                .filter(|(_, rival)| rival.request.instance() < instance)
        };
        if older().any(|(_, rival)| rival.outlived >= instance) {
            return Decision::Refuse(Refusal::KeyInUse);
        }
        let older: HashSet<_> = older().map(|(_, rival)| rival.request.id).collect();
        let rivals: Vec<_> = rivals.iter().map(|(id, _)| *id).collect();
        let checked = connection.checked_rivals;
        let deadline = checked.unwrap_or(now) + LIVENESS_TIMEOUT;
        if older.is_empty() || deadline <= now {
            for rival in rivals {
                self.disconnect(rival, now);
            }
            return Decision::Admit;
        }
        if let (None, Some(connection)) = (checked, self.connections.get_mut(&id)) {
            connection.checked_rivals = Some(now);
            let checks = older
                .into_iter()
                .map(|to| Effect::Send(to, vouch::LIVENESS_CHECK.to_vec()));
            self.effects.extend(checks);
        }
        Decision::Wait(deadline)
    }

    /// Records that a connection has answered while other programs with its key were waiting.
    fn on_alive(&mut self, id: ConnectionId, owner: PublicKey) {
        let others = self.by_owner.get(owner.as_bytes()).iter();
        let youngest = others
            .filter_map(|id| self.connections[id].request.instance())
            .max();
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.outlived = connection.outlived.max(youngest);
        }
        self.wake(&owner);
    }
}
