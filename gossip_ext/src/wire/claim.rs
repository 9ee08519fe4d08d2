//! The claim that an endpoint presents to a relay: which program it is, and why it should be admitted.
//!
//! Every part is bound to the endpoint's NodeId, which the relay authenticates, so a claim is useless to anyone else.

use iroh::{PublicKey, SecretKey, Signature};

use crate::wire::token::{decode_hex, encode_hex};

const PREFIX: &str = "claim1.";
const PROOF_CONTEXT: &str = "iroh-broker 2026 relay invite proof";
const PASS_CONTEXT: &[u8] = b"iroh-broker relay pass 1\0";

/// The query parameter in which a guest may present its sponsor's claim, if that does not follow its token.
pub const QUERY_PARAMETER: &str = "claim";

/// The most hubs in a claim: a ticket's own and the others of its cluster.
pub const MAX_HUBS: usize = 9;

/// The most passes in a claim: one for each relay of a ticket.
pub const MAX_PASSES: usize = 8;

/// The SHA-256 of an invite's secret, as the hub stores it.
pub type InviteHash = [u8; 32];

/// Evidence that one NodeId holds an invite. It reveals neither the secret nor its hash.
pub type Proof = [u8; 32];

/// Tells apart the processes that use one key. It starts with the time of the first bind, so an older one sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance(pub [u8; 16]);

/// An endpoint's reasons to be admitted at a relay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The program that connects.
    pub instance: Instance,
    /// The hubs that may vouch for the endpoint. The first one issued the invite.
    pub hubs: Vec<PublicKey>,
    /// The proof of an invite, if the ticket has one.
    pub proof: Option<Proof>,
    /// A hub's NodeId, signed with the secret of each of its relay tickets.
    pub passes: Vec<Signature>,
}

impl Claim {
    /// Returns the claim as a token: the instance, hubs, proof and passes in hex, separated by dots.
    pub fn encode(&self) -> String {
        let hubs = self.hubs.iter().flat_map(|hub| *hub.as_bytes());
        let passes = self.passes.iter().flat_map(Signature::to_bytes);
        let fields = [
            self.instance.0.to_vec(),
            hubs.collect(),
            self.proof.map(Vec::from).unwrap_or_default(),
            passes.collect(),
        ];
        PREFIX.to_owned() + &fields.map(|field| encode_hex(&field)).join(".")
    }

    /// Parses a token, or returns `None` if it is not a valid claim. Further fields are ignored.
    pub fn decode(token: &str) -> Option<Self> {
        let mut fields = token.strip_prefix(PREFIX)?.split('.').map(decode_hex);
        let instance = Instance(fields.next()??.try_into().ok()?);
        let hubs = split(&fields.next()??, MAX_HUBS)?;
        let proof = split(&fields.next()??, 1)?.pop();
        let passes = split(&fields.next()??, MAX_PASSES)?;
        let hubs = hubs.iter().map(|hub| PublicKey::from_bytes(hub).ok());
        Some(Self {
            instance,
            hubs: hubs.collect::<Option<_>>()?,
            proof,
            passes: passes.iter().map(Signature::from_bytes).collect(),
        })
    }

    /// Returns whether the claim has a pass for `hub` that was signed by the relay's `hub_key`.
    pub fn has_pass(&self, hub_key: &PublicKey, hub: &PublicKey) -> bool {
        let message = pass_message(hub);
        let mut passes = self.passes.iter();
        passes.any(|pass| hub_key.verify(&message, pass).is_ok())
    }
}

fn split<const N: usize>(bytes: &[u8], max: usize) -> Option<Vec<[u8; N]>> {
    let (items, rest) = bytes.as_chunks::<N>();
    (rest.is_empty() && items.len() <= max).then(|| items.to_vec())
}

fn pass_message(hub: &PublicKey) -> Vec<u8> {
    [PASS_CONTEXT, hub.as_bytes()].concat()
}

/// Signs a hub's NodeId with the secret of a relay ticket.
pub fn pass(relay_secret: &SecretKey, hub: &PublicKey) -> Signature {
    relay_secret.sign(&pass_message(hub))
}

/// Returns the proof with which the NodeId `holder` shows that it has an invite.
pub fn proof(invite: &InviteHash, holder: &[u8; 32]) -> Proof {
    blake3::derive_key(PROOF_CONTEXT, [*invite, *holder].as_flattened())
}
