//! Fails over as soon as a relay dies.
//!
//! iroh does not move a connection to another relay, so one over a dead relay would last until its idle timeout
//! (docs/decisions/0008). An endpoint with several relays therefore closes such connections, and immediately connects to
//! the other relays. Python chooses the next home relay and dials again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use iroh::{TransportAddr, Watcher};

use crate::net::addresses;
use crate::net::connection::Link;
use crate::net::core::Core;
use crate::relay::client::Relays;
use crate::wire::close;

/// How often iroh's count of lost relay connections is polled. A change of the home relay is noticed immediately.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches for lost relays until the endpoint closes.
pub async fn run(core: Weak<Core>, relays: Arc<Relays>) {
    let (mut number, mut home) = {
        let Some(socket) = core.upgrade().and_then(|core| core.sockets.current()) else {
            return;
        };
        (socket.number, socket.iroh.home_relay_status())
    };
    let mut seen = 0;
    loop {
        // A change and a timeout both lead to a check. The watcher ends with its socket; by then the socket has been
        // replaced or the endpoint closed.
        let _ = tokio::time::timeout(POLL_INTERVAL, home.updated()).await;
        let Some(core) = core.upgrade() else { return };
        let Some(socket) = core.sockets.current() else {
            return;
        };
        if socket.number != number {
            number = socket.number;
            home = socket.iroh.home_relay_status();
        }
        let lost = core.sockets.relay_disconnects();
        if std::mem::replace(&mut seen, lost) == lost {
            continue;
        }
        let urls = relays.urls();
        if urls.len() < 2 {
            continue;
        }
        relays.connect_to(&socket.iroh, urls.clone());
        drop(socket); // holding it would keep the socket open
        let links = core.links();
        let asked = urls.iter().map(|url| relays.prober().diagnose_failure(url));
        let answers = n0_future::join_all(asked).await;
        if answers.iter().all(Option::is_some) {
            continue; // there is no other relay to move to, and the fault may be an outage of this machine's link
        }
        for (url, reason) in urls.iter().zip(answers) {
            let Some(reason) = reason else { continue };
            relays.record_lost(url.clone());
            for link in &links {
                if current_relay(link).as_ref() == Some(url) {
                    core.counters.relay_cut.inc();
                    link.abort(close::relay_lost(&reason));
                }
            }
        }
    }
}

/// Returns the relay that a connection currently goes through, if any.
pub fn current_relay(link: &Arc<Link>) -> Option<iroh::RelayUrl> {
    let paths = link.quic.paths();
    let selected = paths.iter().find(iroh::endpoint::Path::is_selected)?;
    match selected.remote_addr() {
        TransportAddr::Relay(url) => Some(addresses::without_fragment(url)),
        _ => None,
    }
}
