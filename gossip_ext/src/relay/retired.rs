//! Keeps a retired socket away from relays and from the lookup service once a replacement socket has taken over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use iroh::address_lookup::{AddressLookup, EndpointData, PkarrPublisher};
use iroh::tls::CaTlsConfig;
use rustls::pki_types::{CertificateDer, ServerName};

use crate::relay::verifier::{Precheck, PrecheckingVerifier, Verdict};

/// A check that rejects every certificate once its socket is retired.
///
/// iroh keeps reconnecting to a former home relay even after it is removed, and a relay delivers a NodeId's packets to
/// that NodeId's latest connection. A retired socket must therefore never connect again.
#[derive(Debug)]
struct Retirement(Arc<AtomicBool>);

impl Precheck for Retirement {
    fn decide(&self, _: &CertificateDer<'_>, _: &ServerName<'_>) -> Option<Verdict> {
        let text = "another endpoint of this node has its relays";
        let retired = self.0.load(Ordering::Acquire);
        retired.then(|| Err(rustls::Error::General(text.to_owned())))
    }
}

/// Wraps a TLS configuration so that it rejects every relay once `retired` is set.
pub fn reject_when_retired(retired: Arc<AtomicBool>, trust_roots: CaTlsConfig) -> CaTlsConfig {
    CaTlsConfig::custom_server_cert_verifier(Arc::new(move |provider| {
        Ok(Arc::new(PrecheckingVerifier {
            precheck: Retirement(retired.clone()),
            verifier: trust_roots.server_cert_verifier(provider)?,
        }))
    }))
}

/// Publishes a socket's addresses to the lookup service until the socket is retired. All sockets share one record.
#[derive(Debug)]
pub struct RetiringPublisher {
    /// Whether the socket is retired.
    pub retired: Arc<AtomicBool>,
    /// The publisher that all sockets of the endpoint share.
    pub publisher: PkarrPublisher,
}

impl AddressLookup for RetiringPublisher {
    fn publish(&self, data: &EndpointData) {
        if !self.retired.load(Ordering::Acquire) {
            self.publisher.update_endpoint_data(data);
        }
    }
}
