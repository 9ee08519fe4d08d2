//! Keeps a retired socket away from relays and from the lookup service once a replacement socket has taken over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use iroh::address_lookup::{AddressLookup, EndpointData, PkarrPublisher};
use iroh::tls::CaTlsConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};

/// Believes about certificates what another one does, until its endpoint is retired. iroh goes on trying to connect to a
/// relay that was ever at home there, also when it is taken off the list; and a relay sends what is for a NodeId to
/// whoever of that name came last. So who is retired is not to come in again.
#[derive(Debug)]
struct Until {
    retired: Arc<AtomicBool>,
    verifier: Arc<dyn ServerCertVerifier>,
}

impl ServerCertVerifier for Until {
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

/// For iroh: lets nobody believe a relay once this is set.
pub fn until(retired: Arc<AtomicBool>, authorities: CaTlsConfig) -> CaTlsConfig {
    CaTlsConfig::custom_server_cert_verifier(Arc::new(move |provider| {
        Ok(Arc::new(Until {
            retired: retired.clone(),
            verifier: authorities.server_cert_verifier(provider)?,
        }))
    }))
}

/// Says where this node is, at a lookup service, until its endpoint is retired: the record is one for all.
#[derive(Debug)]
pub struct Published {
    /// Its endpoint is.
    pub retired: Arc<AtomicBool>,
    /// Whoever says it, one for all.
    pub publisher: PkarrPublisher,
}

impl AddressLookup for Published {
    fn publish(&self, data: &EndpointData) {
        if !self.retired.load(Ordering::Acquire) {
            self.publisher.update_endpoint_data(data);
        }
    }
}
