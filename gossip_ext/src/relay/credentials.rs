//! The tokens that one endpoint presents to relays.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use iroh::{PublicKey, SecretKey};

use crate::runtime::lock;
use crate::wire::claim::{self, Claim, Instance, InviteHash};
use crate::wire::token;

/// The grounds on which an endpoint asks to be admitted at relays that do not list its NodeId.
#[derive(Debug, Default)]
pub struct Grounds {
    /// The hubs of a spoke's ticket, its own first.
    pub hubs: Vec<PublicKey>,
    /// The invite of a spoke's ticket.
    pub invite: Option<InviteHash>,
    /// The secrets of a hub's relay tickets.
    pub relay_secrets: Vec<SecretKey>,
}

/// Returns the instance of this process. Its endpoints share it, because a closed one may stay connected to its relay
/// for a while, and must not keep its successor out. A forked child has its own.
fn process_instance() -> Instance {
    static INSTANCE: Mutex<Option<(u32, Instance)>> = Mutex::new(None);
    let mut known = INSTANCE.lock().unwrap_or_else(PoisonError::into_inner);
    known.take_if(|(pid, _)| *pid != std::process::id());
    let (_, instance) = known.get_or_insert_with(|| {
        let started = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let instance = (started.as_micros() << 64) | u128::from(rand::random::<u64>());
        (std::process::id(), Instance(instance.to_be_bytes()))
    });
    *instance
}

/// The claim of one endpoint.
#[derive(Debug)]
pub struct Credentials {
    owner: PublicKey,
    instance: Instance,
    token: Mutex<String>,
}

impl Credentials {
    /// Creates the credentials of a new endpoint, which has no grounds yet.
    pub fn new(owner: PublicKey) -> Self {
        let credentials = Self {
            owner,
            instance: process_instance(),
            token: Mutex::default(),
        };
        credentials.replace(&Grounds::default());
        credentials
    }

    fn lock(&self) -> MutexGuard<'_, String> {
        lock(&self.token)
    }

    /// Replaces the grounds. iroh presents the new token once a relay has been renewed.
    pub fn replace(&self, grounds: &Grounds) {
        let secrets = grounds.relay_secrets.iter().take(claim::MAX_PASSES);
        let invite = grounds.invite.as_ref();
        let claim = Claim {
            instance: self.instance,
            hubs: grounds.hubs.iter().take(claim::MAX_HUBS).copied().collect(),
            proof: invite.map(|invite| claim::proof(invite, self.owner.as_bytes())),
            passes: secrets
                .map(|secret| claim::pass(secret, &self.owner))
                .collect(),
        };
        *self.lock() = claim.encode();
    }

    /// Returns the token of the endpoint's own relay connections.
    pub fn token(&self) -> String {
        self.lock().clone()
    }

    /// Returns the token of the endpoint's prober or voucher, for which `vouch` is the endpoint's signature. A relay
    /// then admits or refuses it for the same reason as the endpoint.
    pub fn guest_token(&self, vouch: &str) -> String {
        token::join(vouch, &self.lock())
    }
}
