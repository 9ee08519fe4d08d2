//! Where others are told that this endpoint is: which of a machine's addresses, in what order and how many. It is cut here,
//! for tickets, registrations and the lookup service alike. Not here: which addresses there are (sockets.rs).

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use iroh::{RelayUrl, TransportAddr};

/// What every program takes that reads a registration.
const MOST: usize = 16;

/// A record of the lookup service has 1,000 bytes: so many IPv6 addresses, and a relay.
const MOST_PUBLISHED: usize = 12;

/// How likely it is that somebody elsewhere reaches an address, the likeliest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// On the way to everywhere, or on none of the machine's interfaces: then a relay has seen it.
    Outside,
    Inside,
    /// Of the machine's own containers and guests: one a network of Docker's, up to hundreds.
    Bridge,
}

#[derive(Debug, Default)]
struct Known {
    found: Vec<SocketAddr>,
    told: Vec<SocketAddr>,
}

/// Of one endpoint.
#[derive(Debug, Default)]
pub struct Whereabouts {
    /// What others are to dial before all else.
    pub advertised: Vec<SocketAddr>,
    known: Mutex<Known>,
}

impl Whereabouts {
    /// With the addresses to advertise.
    pub fn new(advertised: Vec<SocketAddr>) -> Self {
        Self {
            advertised,
            known: Mutex::default(),
        }
    }

    /// What others are told, out of what was found. The system is asked only when something else was found than before.
    pub fn told(&self, found: Vec<SocketAddr>) -> Vec<SocketAddr> {
        if found.is_empty() {
            return found; // closed
        }
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.found != found {
            known.told = self.ordered(&found).take(MOST).collect();
            known.found = found;
        }
        known.told.clone()
    }

    /// The same for a record of the lookup service, with its relay as others know it.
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

/// Of the addresses of this machine's interfaces.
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

/// As Linux says it; elsewhere there are none.
fn is_bridge(interface: &str) -> bool {
    let interface = Path::new("/sys/class/net").join(interface);
    interface.join("bridge").exists()
}

/// A relay's URL without what [`Relays::renew`] adds to tell connections apart.
pub fn plain(url: &RelayUrl) -> RelayUrl {
    if url.fragment().is_none() {
        return url.clone();
    }
    let mut plain = (**url).clone();
    plain.set_fragment(None);
    plain.into()
}

/// An address as it is shown.
pub fn shown(addr: &TransportAddr) -> String {
    match addr {
        TransportAddr::Ip(addr) => addr.to_string(),
        TransportAddr::Relay(url) => plain(url).to_string(),
        other => format!("{other:?}"),
    }
}
