//! Decides which certificate a relay must present: one with its pinned key, or one from a trusted authority.

use std::sync::{Arc, Mutex};

use iroh::address_lookup::{self, AddressLookup, EndpointData, EndpointInfo, Item};
use iroh::tls::CaTlsConfig;
use iroh::{PublicKey, RelayUrl, TransportAddr};
use n0_future::StreamExt;
use n0_future::boxed::BoxStream;
use rustls::client::danger::ServerCertVerified;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;

use crate::net::addresses::without_fragment;
use crate::relay::verifier::{Precheck, PrecheckingVerifier, Verdict};
use crate::runtime::error::{Error, Result};
use crate::runtime::lock;
use crate::wire::pins::Pins;

/// The DER that precedes the 32 bytes of an Ed25519 key in a certificate's `SubjectPublicKeyInfo` (RFC 8410).
const ED25519_KEY_INFO: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];

const WRONG_PIN: &str = "its key does not match the pin in its URL; either the relay has a new key and you need a new ticket, or another server answers at its address";

/// The size limit of the file in `SSL_CERT_FILE`. A system's whole bundle has about 250 kB.
const MAX_CERT_FILE_BYTES: u64 = 16 * 1024 * 1024;

/// Parses the certificates in a PEM file's content. Fails if there are none.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<std::result::Result<Vec<_>, _>>();
    match found {
        Ok(found) if found.is_empty() => Err(Error::value("the file contains no PEM certificate")),
        Ok(found) => Ok(found),
        Err(error) => Err(Error::Value(format!("the file is not valid PEM: {error}"))),
    }
}

/// Returns the certificates in the file that `SSL_CERT_FILE` names, as far as it can be read. Python warns about a file
/// that cannot (`broker/runtime/cert_file.py`).
fn environment_roots() -> Vec<CertificateDer<'static>> {
    let is_usable = |file: std::fs::Metadata| file.is_file() && file.len() <= MAX_CERT_FILE_BYTES;
    let pem = std::env::var_os("SSL_CERT_FILE")
        .filter(|path| std::fs::metadata(path).is_ok_and(is_usable))
        .and_then(|path| std::fs::read(path).ok())
        .unwrap_or_default();
    let found = CertificateDer::pem_slice_iter(&pem);
    found.map_while(std::result::Result::ok).collect()
}

/// The certificate authorities and the pinned keys that one endpoint trusts for relays. Clones share the pins.
#[derive(Debug, Clone, Default)]
pub struct TrustRoots {
    authorities: Arc<[CertificateDer<'static>]>,
    /// Whether the authorities replace the roots that browsers trust. Otherwise they add to them.
    exclusive: bool,
    pins: Arc<Mutex<Pins>>,
}

impl TrustRoots {
    /// Trusts only the authorities in a PEM file's content, or without one, the browser roots and `SSL_CERT_FILE`.
    pub fn new(pem: Option<&[u8]>) -> Result<Self> {
        let given = pem.map(certificates).transpose();
        let given = given.map_err(|error| match error {
            Error::Value(text) => Error::Value(format!("relay_ca: {text}")),
            other => other,
        })?;
        Ok(Self {
            exclusive: given.is_some(),
            authorities: given.unwrap_or_else(environment_roots).into(),
            pins: Arc::default(),
        })
    }

    /// Records a relay from the program, a ticket or a hub. Returns the one URL, without a fragment, that names it.
    pub fn trust(&self, url: &RelayUrl) -> RelayUrl {
        lock(&self.pins).trust(&without_fragment(url))
    }

    /// Records a relay that a peer has named, which cannot change what is accepted from a trusted one. Returns the one
    /// URL, without a fragment, that names it.
    pub fn hear(&self, url: &RelayUrl) -> RelayUrl {
        lock(&self.pins).hear(&without_fragment(url))
    }

    /// Returns iroh's TLS configuration for relays. It follows the pins that are recorded later.
    pub fn config(&self) -> CaTlsConfig {
        let roots = self.clone();
        CaTlsConfig::custom_server_cert_verifier(Arc::new(move |provider| {
            let authorities = match roots.exclusive {
                true => CaTlsConfig::custom_roots(roots.authorities.to_vec()),
                false => roots.lookup_config(),
            };
            Ok(Arc::new(PrecheckingVerifier {
                precheck: roots.clone(),
                verifier: authorities.server_cert_verifier(provider)?,
            }))
        }))
    }

    /// Returns the TLS configuration for the lookup service. It may be a public service, so browser roots are trusted
    /// too.
    pub fn lookup_config(&self) -> CaTlsConfig {
        CaTlsConfig::default().with_extra_roots(self.authorities.to_vec())
    }

    /// Wraps a source of peers' addresses, so that the pins of their relays are recorded before iroh connects.
    pub fn hearing<L: AddressLookup>(&self, lookup: L) -> impl AddressLookup + use<L> {
        HearingLookup {
            roots: self.clone(),
            lookup,
        }
    }

    fn hear_item(&self, item: &Item) -> Item {
        let addrs = item.addrs().map(|addr| match addr {
            // A fragment selects a renewed connection (`client.rs`).
            TransportAddr::Relay(url) => {
                let mut name = (*self.hear(url)).clone();
                name.set_fragment(url.fragment());
                TransportAddr::Relay(name.into())
            }
            other => other.clone(),
        });
        let info = EndpointInfo::from_parts(item.endpoint_id(), EndpointData::new(addrs.collect()));
        Item::new(info, item.provenance(), item.last_updated())
    }
}

#[derive(Debug)]
struct HearingLookup<L> {
    roots: TrustRoots,
    lookup: L,
}

impl<L: AddressLookup> AddressLookup for HearingLookup<L> {
    fn resolve(
        &self,
        id: PublicKey,
    ) -> Option<BoxStream<std::result::Result<Item, address_lookup::Error>>> {
        let roots = self.roots.clone();
        let items = self.lookup.resolve(id)?;
        let heard = items.map(move |item| item.map(|item| roots.hear_item(&item)));
        Some(Box::pin(heard))
    }
}

/// Returns whether a certificate is for one of these keys.
fn has_any_key(certificate: &CertificateDer<'_>, keys: &[PublicKey]) -> bool {
    ParsedCertificate::try_from(certificate).is_ok_and(|parsed| {
        let info = parsed.subject_public_key_info();
        let key = info.strip_prefix(&ED25519_KEY_INFO);
        keys.iter().any(|pin| key == Some(pin.as_bytes()))
    })
}

/// Accepts a pinned key whatever its certificate's names and dates are, and leaves other hosts to the authorities.
impl Precheck for TrustRoots {
    fn decide(&self, certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Option<Verdict> {
        let accepted = lock(&self.pins).accepted(&host.to_str());
        if has_any_key(certificate, &accepted.pins) {
            return Some(Ok(ServerCertVerified::assertion()));
        }
        (!accepted.authorities).then(|| Err(rustls::Error::General(WRONG_PIN.to_owned())))
    }
}
