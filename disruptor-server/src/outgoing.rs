//! The shared TLS and HTTP configuration for the server's outgoing connections.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use ureq::config::ConfigBuilder;
use ureq::tls::{Certificate, TlsConfig};
use ureq::typestate::AgentScope;

/// Reads the CA certificates in a PEM file.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = std::fs::read(path).map_err(|error| error.to_string())?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let certificates = certificates.map_err(|error| error.to_string())?;
    if certificates.is_empty() {
        Err("the file contains no PEM certificate".to_owned())
    } else {
        Ok(certificates)
    }
}

pub(crate) fn crypto() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the other provider takes minutes to build, and needs cmake")]
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns a TLS configuration that trusts Mozilla's CAs and the additional certificates.
pub(crate) fn tls_config(additional: &[CertificateDer<'static>]) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().chain(additional).cloned(),
    );
    let builder = ClientConfig::builder_with_provider(crypto()).with_safe_default_protocol_versions();
    builder.expect("ring supports them").with_root_certificates(roots).with_no_client_auth()
}

/// Returns the configuration of an HTTP client that trusts Mozilla's CAs and the additional certificates. The
/// client ignores redirects and the environment's proxy settings, because either could send a request to any
/// host.
pub(crate) fn http_config(
    additional: &[CertificateDer<'static>],
    timeout: Duration,
) -> ConfigBuilder<AgentScope> {
    let mozilla = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().map(|der| Certificate::from_der(der));
    let roots = mozilla.chain(additional.iter().map(|der| Certificate::from_der(der).to_owned()));
    let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(crypto()).root_certs(roots.into());
    ureq::Agent::config_builder()
        .max_redirects(0)
        .proxy(None)
        .http_status_as_error(false)
        .timeout_global(Some(timeout))
        .user_agent(concat!("disruptor/", env!("CARGO_PKG_VERSION")))
        .tls_config(tls.build())
}
