//! The messages with which a relay asks a hub whom it admits, and the hub's rules for answering them.
//!
//! They travel as relay datagrams between the hub's voucher and the NodeId [`relay_id`], which is the relay itself.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use iroh::PublicKey;

use crate::wire::claim::{self, InviteHash, Proof};

/// The most questions or answers in one message, which keeps it below 7 kB.
pub const MAX_ENTRIES: usize = 100;

/// How many more NodeIds than it has uses an unspent invite admits at one relay. A further one replaces the earliest.
const SPARE_HOLDERS: usize = 15;

/// A QUIC packet of a reserved version. Every iroh endpoint answers it with a list of its versions, and a voucher with
/// [`Message::Alive`], so the relay can tell whether a program is still there.
pub const LIVENESS_CHECK: &[u8] = b"\xc0\x1a\x2a\x3a\x4a\x08anybody?\x00";

/// The bytes of a NodeId. They are only compared, so they need not be a valid key.
pub type Node = [u8; 32];

/// Returns the NodeId under which a relay receives messages. It is a hash, so nobody has its secret key.
pub fn relay_id() -> PublicKey {
    static ID: LazyLock<PublicKey> = LazyLock::new(|| {
        let mut bytes = blake3::derive_key("iroh-broker 2026 relay id", b"");
        loop {
            match PublicKey::from_bytes(&bytes) {
                Ok(id) => return id,
                Err(_) => bytes = blake3::hash(&bytes).into(), // half of all values are keys
            }
        }
    });
    *ID
}

/// A hub's answer about one NodeId.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The hub admits the NodeId by name.
    Member = 0,
    /// The NodeId holds an invite that can still be redeemed.
    Invited = 1,
    /// The NodeId is banned.
    Banned = 2,
    /// Other NodeIds have redeemed the invite, or it was withdrawn.
    InviteSpent = 3,
    /// The invite has expired.
    InviteExpired = 4,
    /// The hub does not know the invite.
    InviteUnknown = 5,
    /// The NodeId is on none of the hub's lists and has no invite.
    NotMember = 6,
}

impl Answer {
    /// Returns whether the hub vouches for the NodeId.
    pub fn admits(self) -> bool {
        matches!(self, Self::Member | Self::Invited)
    }

    /// Decodes an answer. An unknown code is a refusal.
    fn from_code(code: u8) -> Self {
        match code {
            0 => Self::Member,
            1 => Self::Invited,
            2 => Self::Banned,
            3 => Self::InviteSpent,
            4 => Self::InviteExpired,
            5 => Self::InviteUnknown,
            _ => Self::NotMember,
        }
    }
}

/// A NodeId that wants to use the relay, with the proof of its invite.
pub type Question = (Node, Option<Proof>);

/// A message between a relay and a hub's voucher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// From the hub: this connection answers questions.
    Hello,
    /// From the relay: a `Hello` or `Changes` has arrived.
    Received,
    /// From the relay: may these NodeIds come in?
    Questions(Vec<Question>),
    /// From the hub: the answers to one `Questions`.
    Answers(Vec<(Node, Answer)>),
    /// From the hub: new answers about NodeIds for which it has vouched on this connection.
    Changes(Vec<(Node, Answer)>),
    /// From the hub: the reply to [`LIVENESS_CHECK`].
    Alive,
}

impl Message {
    /// Returns the message as a type byte followed by entries of a fixed size. A missing proof is all zeros.
    pub fn encode(&self) -> Vec<u8> {
        let answers = |kind: u8, answers: &[(Node, Answer)]| {
            let entries = answers.iter();
            let entries =
                entries.flat_map(|(node, answer)| node.iter().copied().chain([*answer as u8]));
            [kind].into_iter().chain(entries).collect()
        };
        match self {
            Self::Hello => vec![1],
            Self::Received => vec![2],
            Self::Questions(questions) => {
                let entries = questions.iter();
                let entries = entries.flat_map(|(node, proof)| [*node, proof.unwrap_or_default()]);
                [3].into_iter().chain(entries.flatten()).collect()
            }
            Self::Answers(entries) => answers(4, entries),
            Self::Changes(entries) => answers(5, entries),
            Self::Alive => vec![6],
        }
    }

    /// Parses a message, or returns `None` if it is malformed or of an unknown type.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, body) = bytes.split_first()?;
        let answers = || entries(body, 33, |code| Some(Answer::from_code(*code.first()?)));
        let proof = |proof: &[u8]| {
            let proof = Proof::try_from(proof).ok()?;
            Some((proof != Proof::default()).then_some(proof))
        };
        match kind {
            1 => Some(Self::Hello),
            2 => Some(Self::Received),
            3 => entries(body, 64, proof).map(Self::Questions),
            4 => answers().map(Self::Answers),
            5 => answers().map(Self::Changes),
            6 => Some(Self::Alive),
            _ => None,
        }
    }
}

/// Parses entries of `size` bytes that each start with a NodeId.
fn entries<T>(
    body: &[u8],
    size: usize,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Option<Vec<(Node, T)>> {
    if body.len() > size * MAX_ENTRIES {
        return None;
    }
    let entry = |bytes: &[u8]| {
        let (node, rest) = bytes.split_first_chunk()?;
        Some((*node, parse(rest)?))
    };
    body.chunks(size).map(entry).collect()
}

/// The NodeIds and invites that a hub knows.
#[derive(Debug, Default)]
pub struct Membership {
    /// The NodeIds that the hub admits by name.
    pub members: HashSet<Node>,
    /// The NodeIds that it refuses, even if they are members.
    pub banned: HashSet<Node>,
    /// Each invite with its expiry in Unix seconds, or with `None` if it is spent, and its number of uses.
    pub invites: HashMap<InviteHash, (Option<f64>, usize)>,
    /// How often the lists have been replaced. While that stays the same, nobody has ceased to be a member.
    pub replacements: u64,
}

impl Membership {
    fn answer_by_name(&self, node: &Node) -> Option<Answer> {
        match self.banned.contains(node) {
            true => Some(Answer::Banned),
            false => self.members.contains(node).then_some(Answer::Member),
        }
    }

    fn answer(&self, node: &Node, invite: Option<&InviteHash>, now: f64) -> Answer {
        let by_invite = || match invite.map(|invite| self.invites.get(invite)) {
            None => Answer::NotMember,
            Some(None) => Answer::InviteUnknown,
            Some(Some((None, _))) => Answer::InviteSpent,
            Some(Some((Some(expires), _))) if *expires > now => Answer::Invited,
            Some(Some((Some(_), _))) => Answer::InviteExpired,
        };
        self.answer_by_name(node).unwrap_or_else(by_invite)
    }
}

/// The NodeIds for which a hub has vouched on one connection, so that it can tell the relay when that changes.
#[derive(Debug, Default)]
pub struct Vouched {
    members: HashSet<Node>,
    /// The holders of each unspent invite, earliest first.
    holders: HashMap<InviteHash, Vec<Node>>,
    /// Holders that were replaced by later ones, until the relay is told.
    replaced: Vec<Node>,
}

impl Vouched {
    /// Answers a question. `now` is in Unix seconds.
    pub fn answer(&mut self, membership: &Membership, (node, proof): Question, now: f64) -> Answer {
        let by_name = membership.answer_by_name(&node);
        let answer = match (by_name, proof) {
            (Some(answer), _) => answer,
            (None, None) => Answer::NotMember,
            (None, Some(proof)) => {
                let proof = blake3::Hash::from(proof); // compares in constant time
                let mut invites = membership.invites.keys();
                match invites.find(|invite| proof == claim::proof(invite, &node)) {
                    Some(invite) => self.answer_holder(membership, node, invite, now),
                    None => Answer::InviteUnknown,
                }
            }
        };
        if answer == Answer::Member {
            self.members.insert(node);
        }
        answer
    }

    fn answer_holder(
        &mut self,
        membership: &Membership,
        node: Node,
        invite: &InviteHash,
        now: f64,
    ) -> Answer {
        let answer = membership.answer(&node, Some(invite), now);
        if answer == Answer::Invited {
            let holders = self.holders.entry(*invite).or_default();
            holders.retain(|holder| *holder != node);
            holders.push(node);
            self.replaced.retain(|holder| *holder != node);
            let uses = membership.invites.get(invite).map_or(0, |(_, uses)| *uses);
            if holders.len() > uses + SPARE_HOLDERS {
                self.replaced.push(holders.remove(0));
            }
        }
        answer
    }

    /// Returns whether an answer may change without a change of the membership, because invites expire.
    pub fn has_holders(&self) -> bool {
        !self.holders.is_empty() || !self.replaced.is_empty()
    }

    /// Returns the new answers about invite holders: they have become members, or their invite no longer admits them.
    pub fn changed_holders(&mut self, membership: &Membership, now: f64) -> Vec<(Node, Answer)> {
        let replaced = self.replaced.drain(..);
        let replaced = replaced.map(|node| (node, membership.answer(&node, None, now)));
        let mut changes: Vec<_> = replaced.collect();
        self.holders.retain(|invite, holders| {
            holders.retain(|node| {
                let answer = membership.answer(node, Some(invite), now);
                if answer != Answer::Invited {
                    changes.push((*node, answer));
                }
                answer == Answer::Invited
            });
            !holders.is_empty()
        });
        let joined = changes
            .iter()
            .filter(|(_, answer)| *answer == Answer::Member);
        self.members.extend(joined.map(|(node, _)| *node));
        changes
    }

    /// Returns the new answers about the NodeIds that are no longer members.
    pub fn changed_members(&mut self, membership: &Membership) -> Vec<(Node, Answer)> {
        let mut changes = Vec::new();
        self.members.retain(|node| {
            let answer = membership.answer_by_name(node).unwrap_or(Answer::NotMember);
            if answer != Answer::Member {
                changes.push((*node, answer));
            }
            answer == Answer::Member
        });
        changes
    }
}
