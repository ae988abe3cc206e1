//! HTTP connections to the other servers of a cluster.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use axum::body::Body;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::pki_types::CertificateDer;

use crate::outgoing::{read_certificates, tls_config};
use crate::util::lock;

/// If a leader takes longer than this to accept a connection, it is about to be replaced anyway.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Far below the default of `limits.read_timeout`, so that the leader doesn't close a connection just as it
/// is reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The connections to other servers.
#[derive(Default)]
pub(crate) struct Connections(Mutex<Option<Pool>>);

type Pool = Client<HttpsConnector<HttpConnector>, Body>;

impl Connections {
    /// Makes the next request read the certificates again.
    pub(crate) fn reset(&self) {
        *lock(&self.0) = None;
    }

    /// Returns the connection pool, and creates it on first use or after `reset`. `ca_file` is read only when
    /// the pool is created. Fails if the certificates in that file can't be used.
    pub(crate) fn pool(&self, ca_file: Option<&Path>) -> Result<Pool, String> {
        let mut cached = lock(&self.0);
        if let Some(pool) = &*cached {
            return Ok(pool.clone());
        }
        let mut tcp = HttpConnector::new();
        // Accept `https` URLs too. The `HttpsConnector` below adds TLS to their connections.
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let certificates = ca_file.map(read_ca_file).transpose()?.unwrap_or_default();
        let connector = HttpsConnector::from((tcp, tls_config(&certificates)));
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
        Ok(cached.insert(builder.build(connector)).clone())
    }
}

/// Reads the certificates that verify the other servers.
pub(crate) fn read_ca_file(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    read_certificates(path)
        .map_err(|error| format!("cannot use the certificates in {}: {error}", path.display()))
}
