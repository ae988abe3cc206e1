//! HTTPS for clients.

use std::io;
use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::Error;
use crate::settings::Tls;

/// How clients connect.
#[derive(Clone)]
pub(crate) enum Acceptor {
    Plain,
    Tls(TlsAcceptor),
}

/// Reads the certificate and the key that `tls` names, and returns an acceptor for HTTPS. Without `tls`,
/// clients connect with plain HTTP.
pub(crate) fn acceptor(tls: Option<&Tls>) -> Result<Acceptor, Error> {
    let Some(tls) = tls else { return Ok(Acceptor::Plain) };
    let failed = |path: &std::path::Path, error: &dyn std::fmt::Display| Error::Tls {
        path: path.to_owned(),
        error: io::Error::other(error.to_string()),
    };
    let certificates: Vec<_> = CertificateDer::pem_file_iter(&tls.certificate)
        .and_then(Iterator::collect)
        .map_err(|error| failed(&tls.certificate, &error))?;
    let key = PrivateKeyDer::from_pem_file(&tls.key).map_err(|error| failed(&tls.key, &error))?;
    let mut config = ServerConfig::builder_with_provider(crate::outgoing::crypto())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(certificates, key))
        .map_err(|error| failed(&tls.certificate, &error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Acceptor::Tls(TlsAcceptor::from(Arc::new(config))))
}
