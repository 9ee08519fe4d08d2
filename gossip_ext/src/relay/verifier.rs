//! A certificate verifier that lets a check of ours decide before another verifier does.

use std::fmt::Debug;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};

/// The acceptance of a certificate, or the reason for rejecting it.
pub type Verdict = Result<ServerCertVerified, rustls::Error>;

/// A check that runs before a certificate is verified.
pub trait Precheck: Debug + Send + Sync {
    /// Returns the verdict on a host's certificate, or `None` to leave it to the verifier.
    fn decide(&self, certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Option<Verdict>;
}

/// A verifier with a check in front. The handshake's signature, which proves that the server has the certificate's key,
/// is always verified.
#[derive(Debug)]
pub struct PrecheckingVerifier<P> {
    /// The check that decides first.
    pub precheck: P,
    /// The verifier of the other certificates, and of all signatures.
    pub verifier: Arc<dyn ServerCertVerifier>,
}

impl<P: Precheck> ServerCertVerifier for PrecheckingVerifier<P> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Verdict {
        if let Some(verdict) = self.precheck.decide(end_entity, server_name) {
            return verdict;
        }
        self.verifier
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
