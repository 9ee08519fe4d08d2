//! Periodic maintenance of gossip: closes connections that are dead, relayed or unused, measures the round-trip time,
//! and drops large events that stay incomplete.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use iroh::PublicKey;
use tokio::time::Instant;

use crate::gossip::overlay::{DIRECT_PATH_TIMEOUT, Gossip};
use crate::net::gossip_peers::PeerConnection;
use crate::wire::close;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a peer may leave frames unacknowledged before it counts as dead. Programs commonly pause for 2 s.
/// [`DEAD_PEER_ROUND_TRIPS`] are added, in which a full line can repeat a lost packet. A new handshake would only add
/// to its load.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(3);
const DEAD_PEER_ROUND_TRIPS: u32 = 3;

/// How long a connection that has been superseded by a newer one may stay idle before it is closed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(30);

/// A peer that is no neighbour in any swarm for this many consecutive checks (2 s) has its connections closed, even if
/// they are in use. Becoming a neighbour takes one round trip, and a slower peer dials again.
const MAX_NON_NEIGHBOUR_CHECKS: u32 = 4;

/// Runs the checks until `current` returns `None`, which it does once the endpoint has closed.
pub async fn run(current: impl Fn() -> Option<Arc<Gossip>>) {
    let mut non_neighbours = NonNeighbours::default();
    let mut last = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(gossip) = current() else { return };
        let now = Instant::now();
        let pause = (now - last).saturating_sub(CHECK_INTERVAL);
        last = now;
        let live = gossip.admission.peers.observe(now, pause);
        let (swarms, mut neighbours) = (gossip.swarms(), HashSet::new());
        for swarm in &swarms {
            neighbours.extend(&swarm.protocol().neighbours);
            swarm.reassembly().expire(now - swarm.began);
        }
        if !swarms.is_empty() {
            gossip.update_own_address();
        }
        measure_round_trip(&gossip, &live);
        non_neighbours.update(&neighbours, &live);
        for one in &live {
            check(&gossip, one, &live, &non_neighbours, now);
        }
    }
}

fn measure_round_trip(gossip: &Gossip, live: &[PeerConnection]) {
    let mut round_trips: Vec<_> = live.iter().map(|live| live.round_trip).collect();
    round_trips.sort();
    if let Some(median) = round_trips.get(round_trips.len() / 2) {
        gossip.set_round_trip(*median);
    }
}

/// Closes a connection if it is dead, relayed without permission, or unused.
fn check(
    gossip: &Gossip,
    one: &PeerConnection,
    live: &[PeerConnection],
    non_neighbours: &NonNeighbours,
    now: Instant,
) {
    let Some(connection) = one.connection() else {
        return;
    };
    let (age, idle) = (now - one.opened, now - one.read.at.max(one.written.at));
    let patience = DEAD_PEER_TIMEOUT + DEAD_PEER_ROUND_TRIPS * one.round_trip;
    if (one.unanswered_since).is_some_and(|since| now - since >= patience) {
        gossip.counters.gossip_stalled.inc();
        one.close(&close::stalled(now - one.received.at));
    } else if age > DIRECT_PATH_TIMEOUT
        && idle <= CHECK_INTERVAL
        && gossip.is_forbidden_relay(&connection)
    {
        // An idle relayed connection is left open: it costs the relay nothing, and may find a direct path again.
        gossip.close_relayed(&connection);
    } else if (idle >= UNUSED_TIMEOUT && is_superseded(one, live))
        || (age >= MAX_NON_NEIGHBOUR_CHECKS * CHECK_INTERVAL && non_neighbours.contains(&one.peer))
    {
        gossip.counters.gossip_unused.inc();
        one.close(&close::unused());
    }
}

/// The connected peers that are not neighbours, with the number of consecutive checks at which that was so.
#[derive(Default)]
struct NonNeighbours(HashMap<PublicKey, u32>);

impl NonNeighbours {
    fn update(&mut self, neighbours: &HashSet<PublicKey>, live: &[PeerConnection]) {
        // A connection that still waits for a direct path has had no chance to become a neighbour.
        let waits =
            |live: &PeerConnection| live.relayed && live.opened.elapsed() < DIRECT_PATH_TIMEOUT;
        let tried = |live: &&PeerConnection| !neighbours.contains(&live.peer) && !waits(live);
        let checks = |peer| (peer, self.0.get(&peer).map_or(1, |checks| checks + 1));
        self.0 = (live.iter().filter(tried))
            .map(|live| checks(live.peer))
            .collect();
    }

    fn contains(&self, peer: &PublicKey) -> bool {
        self.0
            .get(peer)
            .is_some_and(|checks| *checks >= MAX_NON_NEIGHBOUR_CHECKS)
    }
}

/// Returns whether both directions have moved to other connections with the same peer. When both ends dialled at once,
/// each may keep sending on its own connection.
fn is_superseded(one: &PeerConnection, live: &[PeerConnection]) -> bool {
    let others = || live.iter().filter(|other| other.peer == one.peer);
    others().any(|other| other.read.at > one.read.at)
        && others().any(|other| other.written.at > one.written.at)
}
