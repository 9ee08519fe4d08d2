//! Which keys are accepted from which relays.
//!
//! A pinned URL, `https://PIN@HOST:PORT`, names the relay's public key. Rules:
//!
//! 1. A relay is identified by its host and port. The first URL that is known for it stays its name, because iroh
//!    connects once per URL, and a relay delivers only to a NodeId's latest connection.
//! 2. Trusted URLs come from the program, a ticket or a hub. All others are hearsay, and hearsay never changes what is
//!    accepted from a host that has a trusted relay.
//! 3. A trusted relay that has a pin is never verified by a certificate authority.
//! 4. A TLS verifier is told only the host, so the relays of one host accept each other's keys.

use std::collections::VecDeque;
use std::net::IpAddr;

use iroh::{PublicKey, RelayUrl};

/// The most relays that are remembered from hearsay. The one that was mentioned longest ago is forgotten first.
const MAX_HEARSAY: usize = 256;

/// The most relays that are remembered as trusted.
const MAX_TRUSTED: usize = 1024;

/// The most pins that one relay keeps. It gets another when its key is replaced while older tickets are in use.
const MAX_PINS: usize = 4;

/// What the relays of one host may present.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Accepted {
    /// The keys that are accepted in any certificate.
    pub pins: Vec<PublicKey>,
    /// Whether a certificate from a trusted authority is accepted.
    pub authorities: bool,
}

#[derive(Debug)]
struct Relay {
    /// The URL under which iroh knows the relay.
    name: RelayUrl,
    host: String,
    pins: VecDeque<PublicKey>,
    /// Whether a URL without a pin has named the relay.
    unpinned: bool,
}

/// Relays, with the one that was mentioned last at the back.
#[derive(Debug, Default)]
struct Table(VecDeque<Relay>);

impl Table {
    fn position(&self, url: &RelayUrl) -> Option<usize> {
        let origin = url.origin();
        self.0.iter().position(|one| one.name.origin() == origin)
    }

    fn take(&mut self, url: &RelayUrl) -> Option<Relay> {
        self.0.remove(self.position(url)?)
    }

    /// Records a URL, and returns the name of its relay.
    fn add(&mut self, url: &RelayUrl, capacity: usize) -> RelayUrl {
        let mut relay = self.take(url).unwrap_or_else(|| Relay {
            name: url.clone(),
            host: normal_host(url.host_str().unwrap_or_default()),
            pins: VecDeque::new(),
            unpinned: false,
        });
        relay.unpinned |= url.username().is_empty();
        if let Some(pin) = pin_of(url) {
            relay.pins.retain(|known| *known != pin);
            relay.pins.push_front(pin);
            relay.pins.truncate(MAX_PINS);
        }
        if self.0.len() >= capacity {
            self.0.pop_front();
        }
        let name = relay.name.clone();
        self.0.push_back(relay);
        name
    }

    fn accepted(&self, host: &str, by_authority: impl Fn(&Relay) -> bool) -> Option<Accepted> {
        let with_tls = self.0.iter().filter(|one| one.name.scheme() != "http");
        let relays: Vec<_> = with_tls.filter(|one| one.host == host).collect();
        (!relays.is_empty()).then(|| Accepted {
            pins: relays.iter().flat_map(|one| &one.pins).copied().collect(),
            authorities: relays.into_iter().any(by_authority),
        })
    }
}

/// The relays that an endpoint has been told of, with their pins.
#[derive(Debug, Default)]
pub struct Pins {
    trusted: Table,
    hearsay: Table,
}

impl Pins {
    /// Records a URL from the program, a ticket or a hub. Returns the URL under which iroh must know that relay.
    pub fn trust(&mut self, url: &RelayUrl) -> RelayUrl {
        self.hearsay.take(url);
        self.trusted.add(url, MAX_TRUSTED)
    }

    /// Records a URL from any other source. Returns the URL under which iroh must know that relay.
    pub fn hear(&mut self, url: &RelayUrl) -> RelayUrl {
        match self.trusted.position(url) {
            Some(index) => self.trusted.0[index].name.clone(),
            None => self.hearsay.add(url, MAX_HEARSAY),
        }
    }

    /// Returns what the relays of a host may present. Hearsay only adds to what is accepted, so that one peer cannot
    /// lock out another's relay.
    pub fn accepted(&self, host: &str) -> Accepted {
        let host = normal_host(host);
        let trusted = self
            .trusted
            .accepted(&host, |one| one.unpinned && one.pins.is_empty());
        trusted
            .or_else(|| self.hearsay.accepted(&host, |one| one.unpinned))
            .unwrap_or(Accepted {
                pins: Vec::new(),
                authorities: true,
            })
    }
}

/// Returns the key that a URL pins. A URL whose user info is not a key has none, and no certificate satisfies it.
fn pin_of(url: &RelayUrl) -> Option<PublicKey> {
    url.username().parse().ok()
}

/// Returns one spelling of a host for both URLs and TLS server names.
fn normal_host(host: &str) -> String {
    let host = host.trim_matches(['[', ']']).trim_end_matches('.');
    host.parse::<IpAddr>()
        .map_or_else(|_| host.to_ascii_lowercase(), |ip| ip.to_string())
}

#[cfg(test)]
mod tests {
    use iroh::SecretKey;

    use super::*;

    fn key(number: u8) -> PublicKey {
        SecretKey::from_bytes(&[number; 32]).public()
    }

    fn url(text: &str) -> RelayUrl {
        text.parse().unwrap()
    }

    fn pinned(number: u8, address: &str) -> RelayUrl {
        url(&format!("https://{}@{address}", key(number)))
    }

    fn accepted(numbers: &[u8], authorities: bool) -> Accepted {
        let pins = numbers.iter().copied().map(key).collect();
        Accepted { pins, authorities }
    }

    #[test]
    fn a_pin_excludes_the_authorities_in_either_order() {
        let urls = [pinned(1, "a.example:1"), url("https://a.example:1")];
        for (first, second) in [(&urls[0], &urls[1]), (&urls[1], &urls[0])] {
            let mut pins = Pins::default();
            pins.trust(first);
            assert_eq!(pins.trust(second), *first, "one relay has one name");
            pins.trust(&url("http://a.example:2"));
            assert_eq!(pins.accepted("A.example."), accepted(&[1], false));
            assert_eq!(pins.accepted("b.example"), accepted(&[], true));
        }
    }

    #[test]
    fn hearsay_changes_nothing_for_a_trusted_host() {
        let mut pins = Pins::default();
        pins.hear(&pinned(2, "a.example:1"));
        pins.hear(&pinned(2, "a.example:2"));
        let own = pins.trust(&pinned(1, "a.example:1"));
        pins.trust(&url("https://b.example"));
        assert_eq!(pins.hear(&pinned(3, "a.example:1")), own);
        assert_eq!(pins.hear(&url("https://a.example:1")), own);
        pins.hear(&url("https://a.example:3"));
        pins.hear(&pinned(3, "a.example.:1"));
        pins.hear(&pinned(3, "b.example"));
        assert_eq!(pins.accepted("a.example"), accepted(&[1], false));
        assert_eq!(pins.accepted("b.example"), accepted(&[], true));
    }

    #[test]
    fn hearsay_is_bounded_and_evicts_nothing_trusted() {
        let mut pins = Pins::default();
        pins.trust(&pinned(1, "own.example"));
        for number in 0..=MAX_HEARSAY {
            pins.hear(&pinned(2, &format!("{number}.example")));
        }
        assert_eq!(pins.accepted("0.example"), accepted(&[], true));
        assert_eq!(pins.accepted("1.example"), accepted(&[2], false));
        assert_eq!(pins.accepted("own.example"), accepted(&[1], false));
    }

    #[test]
    fn a_relay_keeps_its_latest_pins() {
        let mut pins = Pins::default();
        for number in [1, 2, 3, 4, 5, 5] {
            pins.trust(&pinned(number, "[2001:db8:0::1]:1"));
        }
        assert_eq!(pins.accepted("2001:db8::1"), accepted(&[5, 4, 3, 2], false));
    }

    #[test]
    fn a_damaged_pin_accepts_nothing() {
        let mut pins = Pins::default();
        pins.trust(&url("https://abc@a.example"));
        assert_eq!(pins.accepted("a.example"), accepted(&[], false));
    }
}
