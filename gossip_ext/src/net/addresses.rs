//! Chooses, orders and limits the addresses that this endpoint shares in tickets, registrations and the lookup service.
//! `sockets.rs` finds the candidates.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use iroh::{RelayUrl, TransportAddr};

/// The most addresses that every reader of a registration accepts.
const MOST: usize = 16;

/// A lookup record holds 1,000 bytes: this many IPv6 addresses and one relay.
const MOST_PUBLISHED: usize = 12;

/// How likely an address is to be reachable from other machines. The most likely sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// On an interface with a default route or gateway, or on no local interface, in which case a relay observed it.
    Outside,
    /// On any other interface, except a bridge.
    Inside,
    /// On a bridge for local containers or virtual machines. Docker creates one per network, so there can be hundreds.
    Bridge,
}

#[derive(Debug, Default)]
struct Known {
    found: Vec<SocketAddr>,
    told: Vec<SocketAddr>,
}

/// The addresses at which one endpoint tells others to dial it.
#[derive(Debug, Default)]
pub struct Whereabouts {
    /// The configured addresses, which are listed before all discovered ones.
    pub advertised: Vec<SocketAddr>,
    known: Mutex<Known>,
}

impl Whereabouts {
    /// Creates the list with the addresses to advertise.
    pub fn new(advertised: Vec<SocketAddr>) -> Self {
        Self {
            advertised,
            known: Mutex::default(),
        }
    }

    /// Returns the addresses to share, given the discovered ones. Interfaces are queried only when those have changed.
    pub fn told(&self, found: Vec<SocketAddr>) -> Vec<SocketAddr> {
        if found.is_empty() {
            return found; // the endpoint is closed
        }
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.found != found {
            known.told = self.ordered(&found).take(MOST).collect();
            known.found = found;
        }
        known.told.clone()
    }

    /// Returns the addresses for a lookup record, including the relay under its configured URL.
    pub fn published(&self, places: &[TransportAddr]) -> Vec<TransportAddr> {
        let (mut relays, mut found) = (Vec::new(), Vec::new());
        for place in places {
            match place {
                TransportAddr::Ip(addr) => found.push(*addr),
                TransportAddr::Relay(url) => relays.push(TransportAddr::Relay(plain(url))),
                _ => {}
            }
        }
        let direct = self.ordered(&found).take(MOST_PUBLISHED);
        relays.extend(direct.map(TransportAddr::Ip));
        relays
    }

    fn ordered(&self, found: &[SocketAddr]) -> impl Iterator<Item = SocketAddr> {
        let others = found.iter().filter(|addr| !self.advertised.contains(addr));
        let mut others: Vec<_> = others.copied().collect();
        if others.len() > 1 {
            let standings = standings();
            let standing = |ip| *standings.get(&ip).unwrap_or(&Standing::Outside);
            others.sort_by_key(|addr| (standing(addr.ip()), *addr));
        }
        self.advertised.iter().copied().chain(others)
    }
}

/// Classifies the addresses of this machine's interfaces.
fn standings() -> HashMap<IpAddr, Standing> {
    let mut found = HashMap::new();
    for interface in netdev::get_interfaces() {
        let standing = if interface.default || interface.gateway.is_some() {
            Standing::Outside
        } else if is_bridge(&interface.name) {
            Standing::Bridge
        } else {
            Standing::Inside
        };
        found.extend(interface.ip_addrs().into_iter().map(|ip| (ip, standing)));
    }
    found
}

/// Returns whether Linux lists the interface as a bridge. On other systems it returns false.
fn is_bridge(interface: &str) -> bool {
    let interface = Path::new("/sys/class/net").join(interface);
    interface.join("bridge").exists()
}

/// Returns a relay's URL without the fragment that the relay client adds when it renews a connection.
pub fn plain(url: &RelayUrl) -> RelayUrl {
    if url.fragment().is_none() {
        return url.clone();
    }
    let mut plain = (**url).clone();
    plain.set_fragment(None);
    plain.into()
}

/// Formats a direct address or relay URL for display.
pub fn shown(addr: &TransportAddr) -> String {
    match addr {
        TransportAddr::Ip(addr) => addr.to_string(),
        TransportAddr::Relay(url) => plain(url).to_string(),
        other => format!("{other:?}"),
    }
}
