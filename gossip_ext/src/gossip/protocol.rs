//! The configuration and state of iroh-gossip's protocol for one swarm. `node.rs` advances the state.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use iroh_gossip::proto::topic::{State, Timer};
use iroh_gossip::proto::util::TimerMap;
use iroh_gossip::proto::{Config, HyparviewConfig, PeerData, PlumtreeConfig};
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::gossip::assignment::{Assignment, Recent};
use crate::wire::tree::Tree;

/// How long a payload is cached to answer grafts. The default of 30 s would take 170 MB per swarm at 50,000 events/s of
/// 256 B. Older gaps are repaired by stream.
const PAYLOAD_RETENTION: Duration = Duration::from_secs(5);

/// How long a payload's id is remembered (the default is 90 s). It must outlast the caches and queues of slow members:
/// with 15 s, on a machine overloaded fivefold, messages circulated again. At the rate above it takes 10 MB.
const ID_RETENTION: Duration = Duration::from_secs(60);

/// How often expired payloads and ids are evicted.
pub const EVICTION_INTERVAL: Duration = Duration::from_millis(500);

/// How long announcements are collected into one packet. With the default of 5 ms, a member of a swarm of 50 sent four
/// packets per delivery.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(50);

/// Sentinel delays for the timers of a first and of a further graft. They only identify those timers, whose types are
/// private. [`Tree`] decides when they are due.
pub const FIRST_GRAFT_DELAY: Duration = Duration::from_nanos(1);
pub const NEXT_GRAFT_DELAY: Duration = Duration::from_nanos(2);

/// How often members exchange peer lists. An exchange costs a new connection, so an idle swarm skips it.
pub const SHUFFLE_INTERVAL: Duration = Duration::from_secs(60);

/// How long a peer may take to answer a neighbour request. The default of 500 ms is too short for a first dial.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(2);

/// The size of one peer list entry: a NodeId and about 20 addresses. A small message limit forces shorter lists.
const PEER_BYTES: usize = 480;

/// The most neighbours of a hub and of a spoke. Both exceed what a hub assigns, so that HyParView evicts nobody.
const MAX_HUB_NEIGHBOURS: usize = 512;
const MAX_SPOKE_NEIGHBOURS: usize = 16;

fn config(message_bytes: usize, is_hub: bool) -> Config {
    // A list holds this node, 3 peers of the active view and 4 of the passive view, if they fit.
    let listed = (message_bytes / PEER_BYTES).saturating_sub(1);
    let defaults = HyparviewConfig::default();
    let active = defaults.shuffle_active_view_count.min(listed);
    Config {
        membership: HyparviewConfig {
            active_view_capacity: match is_hub {
                true => MAX_HUB_NEIGHBOURS,
                false => MAX_SPOKE_NEIGHBOURS,
            },
            neighbor_request_timeout: NEIGHBOUR_TIMEOUT,
            shuffle_interval: SHUFFLE_INTERVAL,
            shuffle_active_view_count: active,
            shuffle_passive_view_count: defaults.shuffle_passive_view_count.min(listed - active),
            ..defaults
        },
        broadcast: PlumtreeConfig {
            message_cache_retention: PAYLOAD_RETENTION,
            message_id_retention: ID_RETENTION,
            cache_evict_interval: EVICTION_INTERVAL,
            dispatch_timeout: ANNOUNCE_DELAY,
            graft_timeout_1: FIRST_GRAFT_DELAY,
            graft_timeout_2: NEXT_GRAFT_DELAY,
            ..PlumtreeConfig::default()
        },
        max_message_size: message_bytes,
    }
}

/// A payload that arrived for the first time.
#[derive(Debug)]
pub struct Payload {
    /// A batch, a head or a chunk that has not been verified yet.
    pub content: Bytes,
    /// The neighbour that sent it, if that neighbour is its origin.
    pub origin: Option<PublicKey>,
}

/// The protocol state of one swarm.
#[derive(Debug)]
pub struct Protocol {
    /// iroh-gossip's state machine; `None` after the swarm was left.
    pub state: Option<State<PublicKey, StdRng>>,
    /// The pending timers, except those of grafts.
    pub timers: TimerMap<Timer<PublicKey>>,
    /// Decides when to graft and prune.
    pub tree: Tree<PublicKey, Timer<PublicKey>>,
    /// When the timer task wakes next.
    pub alarm: Option<Instant>,
    /// The timer that starts a shuffle.
    pub shuffle: Option<Timer<PublicKey>>,
    /// The timer that trims the cache.
    pub eviction: Option<Timer<PublicKey>>,
    /// The neighbours that a hub has assigned; `None` while HyParView chooses them.
    pub assignment: Option<Assignment>,
    /// The newest payloads.
    pub recent: Recent,
    /// The peer lists that have arrived since the shuffle timer last fired.
    pub peer_lists: usize,
    /// Whether a payload has passed since the last shuffle.
    pub busy: bool,
    /// The highest number of neighbours so far.
    pub peak_neighbours: usize,
    /// The current neighbours.
    pub neighbours: BTreeSet<PublicKey>,
    /// Payloads that `receive.rs` has not taken yet.
    pub received: VecDeque<Payload>,
    /// Whether payloads were dropped from `received`.
    pub overrun: bool,
}

impl Protocol {
    /// Creates the state of a node that knows no peers yet, and waits for its neighbours to be assigned.
    pub fn new(me: PublicKey, address: PeerData, message_bytes: usize, is_hub: bool) -> Self {
        let config = config(message_bytes, is_hub);
        Self {
            state: Some(State::with_rng(me, Some(address), config, rand::make_rng())),
            timers: TimerMap::new(),
            tree: Tree::default(),
            alarm: None,
            shuffle: None,
            eviction: None,
            assignment: Some(Assignment::default()),
            recent: Recent::default(),
            peer_lists: 0,
            busy: false,
            peak_neighbours: 0,
            neighbours: BTreeSet::new(),
            received: VecDeque::new(),
            overrun: false,
        }
    }
}
