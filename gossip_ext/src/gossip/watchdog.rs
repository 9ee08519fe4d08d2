//! Looks after gossip twice a second: closes connections that are dead, relayed or unused, measures the round trip, and
//! drops large events that stay unfinished.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use iroh::PublicKey;
use tokio::time::Instant;

use crate::gossip::overlay::{DIRECT_LIMIT, Gossip};
use crate::net::gossip_peers::Live;
use crate::wire::close;

/// How often it looks.
const LOOK: Duration = Duration::from_millis(500);

/// How long QUIC may ask a peer without an answer before the peer counts as gone. Programs that pause for 2 s are usual.
const GONE: Duration = Duration::from_secs(3);

/// How long nobody has used a connection that is closed because there is a newer one.
const UNUSED: Duration = Duration::from_secs(30);

/// Looks at which a peer was no neighbour in any swarm, after which its connections are closed, used or not: 2 s. To become
/// one takes a round trip, and who is slower dials again.
const STRANGE: u32 = 4;

/// Runs until the endpoint closes.
pub async fn run(current: impl Fn() -> Option<Arc<Gossip>>) {
    let mut strangers = Strangers::default();
    let mut last = Instant::now();
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(gossip) = current() else { return };
        let now = Instant::now();
        let pause = (now - last).saturating_sub(LOOK);
        last = now;
        let live = gossip.admission.peers.look(now, pause);
        let (swarms, mut neighbours) = (gossip.swarms(), HashSet::new());
        for swarm in &swarms {
            neighbours.extend(&swarm.protocol().neighbours);
            swarm.reassembly().expire(now - swarm.began);
        }
        if !swarms.is_empty() {
            gossip.update_own_address();
        }
        measure_round_trip(&gossip, &live);
        strangers.update(&neighbours, &live);
        for one in &live {
            check(&gossip, one, &live, &strangers, now);
        }
    }
}

fn measure_round_trip(gossip: &Gossip, live: &[Live]) {
    let mut round_trips: Vec<_> = live.iter().map(|live| live.round_trip).collect();
    round_trips.sort();
    if let Some(median) = round_trips.get(round_trips.len() / 2) {
        gossip.set_round_trip(*median);
    }
}

/// Closes a connection if there is a reason to.
fn check(gossip: &Gossip, one: &Live, live: &[Live], strangers: &Strangers, now: Instant) {
    let Some(connection) = one.connection() else {
        return;
    };
    let (age, idle) = (now - one.opened, now - one.read.at.max(one.written.at));
    if one.unanswered.is_some_and(|since| now - since >= GONE) {
        gossip.counters.gossip_stalled.inc();
        one.close(&close::stalled(now - one.heard.at));
    } else if age > DIRECT_LIMIT && idle <= LOOK && gossip.is_forbidden_relay(&connection) {
        // An idle one costs the relay nothing, and may find its direct path again.
        gossip.close_relayed(&connection);
    } else if (idle >= UNUSED && superseded(one, live))
        || (age >= STRANGE * LOOK && strangers.contains(&one.peer))
    {
        gossip.counters.gossip_unused.inc();
        one.close(&close::unused());
    }
}

/// Peers with a connection that are no neighbours, and at how many looks in a row.
#[derive(Default)]
struct Strangers(HashMap<PublicKey, u32>);

impl Strangers {
    fn update(&mut self, neighbours: &HashSet<PublicKey>, live: &[Live]) {
        // A connection that waits for a direct path has had no chance yet.
        let waits = |live: &Live| live.relayed && live.opened.elapsed() < DIRECT_LIMIT;
        let tried = |live: &&Live| !neighbours.contains(&live.peer) && !waits(live);
        let looks = |peer| (peer, self.0.get(&peer).map_or(1, |looks| looks + 1));
        self.0 = (live.iter().filter(tried))
            .map(|live| looks(live.peer))
            .collect();
    }

    fn contains(&self, peer: &PublicKey) -> bool {
        self.0.get(peer).is_some_and(|looks| *looks >= STRANGE)
    }
}

/// Whether both directions have moved on to other connections with the same peer. When both ends dialled at once, each
/// may go on sending on a connection of its own.
fn superseded(one: &Live, live: &[Live]) -> bool {
    let others = || live.iter().filter(|other| other.peer == one.peer);
    others().any(|other| other.read.at > one.read.at)
        && others().any(|other| other.written.at > one.written.at)
}
