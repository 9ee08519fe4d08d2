//! The Python side of admission at relays: an endpoint's grounds for being admitted, and a hub's voucher.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use crate::python::args::{GroundsArgument, bytes_32, parse_grounds};
use crate::python::endpoint::Endpoint;
use crate::relay::voucher;
use crate::runtime::error::Result;
use crate::runtime::executor;
use crate::runtime::lock;
use crate::wire::claim::InviteHash;
use crate::wire::token::encode_hex;
use crate::wire::vouch::{Answer, Membership, Node};

/// The most refusals that wait for Python.
const MAX_REFUSALS: usize = 64;

fn node_set(ids: &[String]) -> Result<HashSet<[u8; 32]>> {
    ids.iter().map(|id| bytes_32(id)).collect()
}

/// A hub's connections to its relays, over which it vouches for its members and invites.
#[pyclass(frozen, module = "broker._gossip_ext")]
pub struct Voucher {
    membership: watch::Sender<Membership>,
    refusals: Mutex<mpsc::Receiver<(Node, Answer)>>,
    task: AbortHandle,
}

type Invites = Vec<(String, Option<f64>, usize)>;

fn invites_by_hash(invites: &Invites) -> Result<HashMap<InviteHash, (Option<f64>, usize)>> {
    invites
        .iter()
        .map(|(hash, expires, uses)| Ok((bytes_32(hash)?, (*expires, *uses))))
        .collect()
}

fn membership(members: &[String], banned: &[String], invites: &Invites) -> Result<Membership> {
    Ok(Membership {
        members: node_set(members)?,
        banned: node_set(banned)?,
        invites: invites_by_hash(invites)?,
        replacements: 0,
    })
}

#[pymethods]
impl Voucher {
    #[new]
    fn new(
        endpoint: &Endpoint,
        members: Vec<String>,
        banned: Vec<String>,
        invites: Invites,
    ) -> Result<Self> {
        let (state, relays) = (&endpoint.state, endpoint.relays()?);
        let settings = &state.factory.settings;
        let (membership, receiver) = watch::channel(membership(&members, &banned, &invites)?);
        let (refused, refusals) = mpsc::channel(MAX_REFUSALS);
        let voucher = voucher::Voucher::new(
            &settings.secret,
            relays.prober().credentials().clone(),
            settings.relay_ca.clone(),
            refused,
        );
        let running = voucher.run(Arc::downgrade(&state.core), relays.urls(), receiver);
        let task = executor::runtime()?.spawn(running).abort_handle();
        Ok(Self {
            membership,
            refusals: Mutex::new(refusals),
            task,
        })
    }

    fn update(&self, members: Vec<String>, banned: Vec<String>, invites: Invites) -> Result<()> {
        let mut new = membership(&members, &banned, &invites)?;
        new.replacements = self.membership.borrow().replacements + 1;
        self.membership.send_replace(new);
        Ok(())
    }

    fn add(&self, members: Vec<String>) -> Result<()> {
        let added = node_set(&members)?;
        self.membership.send_modify(|all| all.members.extend(added));
        Ok(())
    }

    fn set_invites(&self, invites: Invites) -> Result<()> {
        let invites = invites_by_hash(&invites)?;
        self.membership.send_modify(|all| all.invites = invites);
        Ok(())
    }

    fn take_refused(&self) -> Vec<(String, u8)> {
        let mut refusals = lock(&self.refusals);
        let refusals = std::iter::from_fn(|| refusals.try_recv().ok()).take(MAX_REFUSALS);
        refusals
            .map(|(node, answer)| (encode_hex(&node), answer as u8))
            .collect()
    }

    fn close(&self) {
        self.task.abort();
    }
}

impl Drop for Voucher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Replaces an endpoint's grounds for being admitted at relays.
#[pyfunction]
pub fn set_relay_grounds(endpoint: &Endpoint, grounds: GroundsArgument) -> Result<()> {
    let grounds = parse_grounds(Some(grounds))?;
    if let Some(relays) = &endpoint.state.relays {
        relays.prober().credentials().replace(&grounds);
    }
    Ok(())
}
