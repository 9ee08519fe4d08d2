//! Loads PEM certificates and configures which certificate authorities are trusted.

use iroh::tls::CaTlsConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::runtime::error::{Error, Result};

/// Parses the certificates in a PEM file's content. Fails if there are none.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<std::result::Result<Vec<_>, _>>();
    match found {
        Ok(found) if found.is_empty() => Err(Error::value("the file contains no PEM certificate")),
        Ok(found) => Ok(found),
        Err(error) => Err(Error::Value(format!("the file is not valid PEM: {error}"))),
    }
}

/// The only certificate authorities that are trusted for relays. `None` selects the roots that browsers trust.
#[derive(Debug, Clone, Default)]
pub struct TrustRoots(Option<Vec<CertificateDer<'static>>>);

impl TrustRoots {
    /// Parses the authorities from a PEM file's content.
    pub fn new(pem: Option<&[u8]>) -> Result<Self> {
        let roots = pem.map(certificates).transpose();
        roots.map(Self).map_err(|error| match error {
            Error::Value(text) => Error::Value(format!("relay_ca: {text}")),
            other => other,
        })
    }

    /// Returns iroh's TLS configuration for relays.
    pub fn config(&self) -> CaTlsConfig {
        let default = CaTlsConfig::default;
        self.0
            .clone()
            .map_or_else(default, CaTlsConfig::custom_roots)
    }

    /// Returns the TLS configuration for the lookup service. It may be a public service, so browser roots are trusted
    /// too.
    pub fn lookup_config(&self) -> CaTlsConfig {
        CaTlsConfig::default().with_extra_roots(self.0.clone().unwrap_or_default())
    }
}
