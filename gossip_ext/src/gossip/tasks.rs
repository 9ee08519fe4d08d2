//! The tasks of one swarm: sending, receiving and timers until the swarm is left, and joining through peers.

use std::sync::Arc;

use iroh::PublicKey;

use crate::gossip::broadcast;
use crate::gossip::node;
use crate::gossip::overlay::Gossip;
use crate::gossip::receive;
use crate::gossip::swarm::{Phase, SwarmState};
use crate::net::core::Core;

/// Sends and receives until the swarm is left, and then removes the swarm.
pub async fn run(core: Arc<Core>, gossip: Arc<Gossip>, shared: Arc<SwarmState>) {
    let sending = async {
        tokio::select! {
            () = broadcast::run(&core, &gossip, &shared) => {}
            () = node::run_timers(&gossip, &shared) => {}
        }
        gossip.node(&shared).quit();
        shared.set_left();
    };
    tokio::join!(sending, receive::run(&core, &shared));
    gossip.remove_swarm(&shared);
}

/// Connects to each peer in the background and sends it a join request.
pub fn join_through(gossip: &Arc<Gossip>, shared: &Arc<SwarmState>, peers: Vec<PublicKey>) {
    for peer in peers {
        let (gossip, shared) = (gossip.clone(), shared.clone());
        tokio::spawn(async move {
            let joining = async {
                if gossip.connect(peer).await {
                    gossip.node(&shared).join(peer);
                }
            };
            tokio::select! {
                () = joining => {}
                () = shared.wait_for_phase(Phase::Leaving) => {}
            }
        });
    }
}
