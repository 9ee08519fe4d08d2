//! Keeps a retired socket away from relays and from the lookup service once a replacement socket has taken over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use iroh::address_lookup::{AddressLookup, EndpointData, PkarrPublisher};
use iroh::tls::CaTlsConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};

/// A certificate verifier that delegates to another until its socket is retired, and then rejects everything.
///
/// iroh keeps reconnecting to a former home relay even after it is removed, and a relay delivers a NodeId's packets to
/// that NodeId's latest connection. A retired socket must therefore never connect again.
#[derive(Debug)]
struct RetiringVerifier {
    retired: Arc<AtomicBool>,
    verifier: Arc<dyn ServerCertVerifier>,
}

impl ServerCertVerifier for RetiringVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        if self.retired.load(Ordering::Acquire) {
            let text = "another endpoint of this node has its relays";
            return Err(rustls::Error::General(text.to_owned()));
        }
        self.verifier
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

/// Wraps a TLS configuration so that it rejects every relay once `retired` is set.
pub fn reject_when_retired(retired: Arc<AtomicBool>, trust_roots: CaTlsConfig) -> CaTlsConfig {
    CaTlsConfig::custom_server_cert_verifier(Arc::new(move |provider| {
        Ok(Arc::new(RetiringVerifier {
            retired: retired.clone(),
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
