//! How a node logs in to the NATS servers, and which certificates it uses.

use std::path::PathBuf;

/// The files with which a node [connects](crate::Cluster::connect_with) to NATS. They are read once.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Access {
    /// A token.
    pub token_file: Option<PathBuf>,
    /// A user's JWT and seed, as `nsc` writes them (`.creds`).
    pub credentials_file: Option<PathBuf>,
    /// The seed of a user's nkey (`SU…`).
    pub nkey_file: Option<PathBuf>,
    /// The CA certificates for the NATS servers, in PEM format. They replace the OS's trust store, and make
    /// TLS mandatory.
    pub ca_file: Option<PathBuf>,
    /// The node's own certificate, in PEM format, for servers that verify their clients.
    pub certificate_file: Option<PathBuf>,
    /// The private key of that certificate, in PEM format.
    pub key_file: Option<PathBuf>,
}

/// Returns the URL of a NATS server with its credentials masked: `nats://***@10.0.0.1:4222`.
#[must_use]
pub fn hide_login(address: &str) -> String {
    match split(address) {
        Address { scheme, login: Some(_), host } => format!("{scheme}***@{host}"),
        _ => address.to_owned(),
    }
}

/// The URL of a NATS server.
pub(crate) struct Address<'a> {
    /// With its `://`, or empty.
    pub(crate) scheme: &'a str,
    pub(crate) login: Option<&'a str>,
    pub(crate) host: &'a str,
}

/// Splits a URL into its parts.
///
/// Unlike a URL parser, this allows `/`, `#` and `@` in passwords. Otherwise part of such a password would be
/// parsed as the host name and leak into error messages.
pub(crate) fn split(address: &str) -> Address<'_> {
    // Only letters count as a scheme, because `://` may also be part of a password, as in
    // `me:se://cret@host`.
    let scheme_length = match address.split_once("://") {
        Some((name, _)) if name.bytes().all(|byte| byte.is_ascii_alphabetic()) => name.len() + "://".len(),
        _ => 0,
    };
    let (scheme, rest) = address.split_at(scheme_length);
    match rest.rsplit_once('@') {
        Some((login, host)) => Address { scheme, login: Some(login), host },
        None => Address { scheme, login: None, host: rest },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_are_hidden_whatever_they_contain() {
        for login in ["me:secret", "secret", "me:se/c#r@et", "me:se://cret"] {
            assert_eq!(hide_login(&format!("tls://{login}@host:1")), "tls://***@host:1");
            assert_eq!(hide_login(&format!("{login}@host")), "***@host");
        }
        assert_eq!(hide_login("nats://host"), "nats://host");
        let servers = vec!["nats://me:secret@host".to_owned()];
        assert!(!format!("{:?}", crate::Settings { servers, ..Default::default() }).contains("secret"));
    }
}
