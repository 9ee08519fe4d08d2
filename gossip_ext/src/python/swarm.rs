//! The Python class of one topic's swarm.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use iroh_gossip::proto::TopicId;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::endpoint::state::EndpointState;
use crate::gossip::assignment::Role;
use crate::gossip::broadcast;
use crate::gossip::overlay::Gossip;
use crate::gossip::protocol::Protocol;
use crate::gossip::swarm::{Phase, Rules, SwarmOptions, SwarmState};
use crate::gossip::tasks;
use crate::net::core::Core;
use crate::net::keys;
use crate::python::args::public_set;
use crate::runtime::error::{Error, Result};
use crate::runtime::executor;
use crate::wire::batch::{self, MAX_SEQ};
use crate::wire::chunk;

/// The longest topic name in bytes. Its length takes one byte on the wire.
const MAX_TOPIC_BYTES: usize = 255;

fn parse_epoch(epoch: &str) -> Result<u64> {
    batch::parse_epoch(epoch).ok_or_else(|| {
        Error::Value(format!(
            "not an epoch (16 lower-case hex digits): {epoch:?}"
        ))
    })
}

/// This endpoint's membership of one topic's gossip swarm.
#[pyclass(frozen, module = "broker._gossip_ext")]
#[derive(Debug)]
pub struct Swarm {
    endpoint: Arc<EndpointState>,
    shared: Arc<SwarmState>,
}

/// Checks a swarm id and the name of its topic, and returns the id.
pub fn parse_topic(topic: &str, id: &[u8]) -> Result<TopicId> {
    let id = id
        .try_into()
        .map_err(|_| Error::Value(format!("a swarm id must be 32 bytes, not {}", id.len())))?;
    if topic.is_empty() || topic.len() > MAX_TOPIC_BYTES {
        return Err(Error::Value(format!(
            "a topic name must be 1 to {MAX_TOPIC_BYTES} bytes, not {}",
            topic.len()
        )));
    }
    Ok(TopicId::from_bytes(id))
}

/// Parses the NodeIds that may sign for others, and those that may publish (`None` allows all).
pub fn parse_rules(hubs: &[String], authors: Option<&[String]>) -> Result<Rules> {
    Ok(Rules {
        hubs: public_set(hubs)?,
        publishers: authors.map(public_set).transpose()?,
    })
}

fn parse_peers(core: &Core, ids: &[String]) -> Result<Vec<PublicKey>> {
    let mut peers = ids
        .iter()
        .map(|id| keys::public(id))
        .collect::<Result<Vec<_>>>()?;
    peers.retain(|peer| *peer != core.id);
    Ok(peers)
}

impl Swarm {
    /// Joins the swarm, as yet without any neighbour, and starts its tasks.
    pub fn join(
        endpoint: &Arc<EndpointState>,
        gossip: Arc<Gossip>,
        options: SwarmOptions,
    ) -> Result<Self> {
        let core = &endpoint.core;
        let _inside = executor::runtime()?.enter();
        gossip.update_own_address();
        let (is_hub, message_bytes) = (options.rules.hubs.contains(&core.id), gossip.message_bytes);
        let protocol = Protocol::new(core.id, gossip.own_address(), message_bytes, is_hub);
        let shared = Arc::new(SwarmState::new(
            core.next_id(),
            options,
            message_bytes,
            protocol,
        ));
        gossip.add_swarm(&shared);
        executor::runtime()?.spawn(tasks::run(core.clone(), gossip, shared.clone()));
        Ok(Self {
            endpoint: endpoint.clone(),
            shared,
        })
    }
}

#[pymethods]
impl Swarm {
    #[getter]
    fn id(&self) -> u64 {
        self.shared.id
    }

    #[getter]
    fn topic(&self) -> &str {
        &self.shared.topic
    }

    #[pyo3(signature = (epoch, first_seq, frames, *, author=None))]
    fn publish(
        &self,
        epoch: &str,
        first_seq: u64,
        frames: &Bound<'_, PyAny>,
        author: Option<&str>,
    ) -> PyResult<bool> {
        let (author, epoch) = (self.parse_publisher(author)?, parse_epoch(epoch)?);
        let mut out = VecDeque::new();
        for frame in frames.try_iter()? {
            let frame = frame?.cast_into::<PyBytes>()?;
            if frame.as_bytes().is_empty() {
                return Err(Error::value("an empty payload cannot be sent").into());
            }
            out.push_back(Bytes::copy_from_slice(frame.as_bytes()));
        }
        if first_seq == 0 || first_seq > MAX_SEQ - out.len() as u64 {
            return Err(
                Error::Value(format!("first_seq must be 1 to 2**53, not {first_seq}")).into(),
            );
        }
        self.check_joined()?;
        Ok(out.is_empty() || self.shared.push(author, epoch, first_seq, out))
    }

    #[pyo3(signature = (epoch, seq, *, author=None))]
    fn head(&self, epoch: &str, seq: u64, author: Option<&str>) -> Result<()> {
        let (author, epoch) = (self.parse_publisher(author)?, parse_epoch(epoch)?);
        self.check_joined()?;
        self.shared.push_head(author, epoch, seq);
        Ok(())
    }

    fn join_peers(&self, peers: Vec<String>) -> Result<()> {
        let peers = self::parse_peers(&self.endpoint.core, &peers)?;
        self.check_joined()?;
        let gossip = self.endpoint.gossip().ok_or(Error::Closed)?;
        let _inside = executor::runtime()?.enter();
        tasks::join_through(&gossip, &self.shared, peers);
        Ok(())
    }

    #[pyo3(signature = (parent, children, spares=Vec::new(), patience=0.0))]
    fn assign(
        &self,
        parent: Option<String>,
        children: Vec<String>,
        spares: Vec<String>,
        patience: f64,
    ) -> Result<()> {
        let patience = Duration::try_from_secs_f64(patience).map_err(Error::value)?;
        let mut roles = BTreeMap::new();
        for (ids, role) in [
            (&*spares, Role::Spare),
            (&*children, Role::Child),
            (parent.as_slice(), Role::Parent),
        ] {
            let peers = parse_peers(&self.endpoint.core, ids)?;
            roles.extend(peers.into_iter().map(|peer| (peer, role)));
        }
        self.check_joined()?;
        let gossip = self.endpoint.gossip().ok_or(Error::Closed)?;
        let _inside = executor::runtime()?.enter();
        gossip.node(&self.shared).assign(roles, patience);
        Ok(())
    }

    fn unassign(&self) -> Result<()> {
        self.endpoint.core.process.check()?;
        if let Some(gossip) = self.endpoint.gossip() {
            gossip.node(&self.shared).unassign();
        }
        Ok(())
    }

    fn relay(&self, py: Python<'_>, message: Vec<u8>) -> Result<()> {
        self.check_joined()?;
        let gossip = self.endpoint.gossip().ok_or(Error::Closed)?;
        py.detach(|| {
            executor::block_on(async {
                gossip.wait_for_capacity(&self.shared, None).await;
                gossip.node(&self.shared).broadcast(message.into());
            })
        })?;
        Ok(())
    }

    #[pyo3(signature = (*, hubs, authors))]
    fn allow(&self, hubs: Vec<String>, authors: Option<Vec<String>>) -> Result<()> {
        self.shared.allow(parse_rules(&hubs, authors.as_deref())?);
        Ok(())
    }

    #[pyo3(signature = (author, epoch, a, b, max_bytes=262_144))]
    fn batches<'py>(
        &self,
        py: Python<'py>,
        author: &str,
        epoch: &str,
        a: u64,
        b: u64,
        max_bytes: usize,
    ) -> Result<Vec<Bound<'py, PyBytes>>> {
        let (author, epoch) = (keys::public(author)?, parse_epoch(epoch)?);
        let found = self
            .shared
            .repair_cache()
            .range(&author, epoch, a, b, max_bytes);
        Ok(found.iter().map(|batch| PyBytes::new(py, batch)).collect())
    }

    fn neighbours(&self) -> Vec<String> {
        let neighbours = &self.shared.protocol().neighbours;
        neighbours.iter().map(ToString::to_string).collect()
    }

    fn message_bytes(&self) -> usize {
        broadcast::max_inline_event_bytes(&self.shared)
    }

    fn max_event_bytes(&self) -> usize {
        chunk::MAX_EVENT_BYTES
    }

    fn arriving(&self, within: f64) -> Result<Vec<(String, String, u64)>> {
        let within = Duration::try_from_secs_f64(within).map_err(Error::value)?;
        let since = self.shared.began.elapsed().saturating_sub(within);
        let row = |id: &chunk::EventId| {
            (
                id.publisher.to_string(),
                batch::format_epoch(id.epoch),
                id.seq,
            )
        };
        Ok(self.shared.reassembly().arriving(since).map(row).collect())
    }

    fn counters(&self) -> HashMap<&'static str, u64> {
        let mut totals: HashMap<_, _> = self.shared.totals.read().into_iter().collect();
        let (dropped, held) = {
            let reassembly = self.shared.reassembly();
            (reassembly.dropped, reassembly.held_bytes())
        };
        totals.extend([
            ("neighbours", self.shared.protocol().neighbours.len() as u64),
            ("chunks_dropped", dropped),
            ("chunk_bytes", held as u64),
            ("queued_events", self.shared.queued_events() as u64),
            ("kept_bytes", self.shared.repair_cache().bytes() as u64),
        ]);
        totals
    }

    fn leave(&self) {
        if self.endpoint.core.process.is_current() {
            self.shared.leave();
        }
    }
}

impl Swarm {
    fn parse_publisher(&self, author: Option<&str>) -> Result<PublicKey> {
        author.map_or(Ok(self.endpoint.core.id), keys::public)
    }

    fn check_joined(&self) -> Result<()> {
        self.endpoint.core.process.check()?;
        match self.shared.phase() {
            Phase::Joined => Ok(()),
            _ => Err(Error::Closed),
        }
    }
}

impl Drop for Swarm {
    fn drop(&mut self) {
        self.leave();
    }
}
