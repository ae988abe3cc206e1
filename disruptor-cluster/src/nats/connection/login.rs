//! Turns a node's [`Access`] into the options of the NATS client.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use async_nats::rustls::pki_types::pem::PemObject;
use async_nats::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use async_nats::rustls::{ClientConfig, RootCertStore, crypto};
use async_nats::{ConnectOptions, ServerAddr};
use percent_encoding::percent_decode_str;

use crate::Error;
use crate::access::{Access, Address, hide_login, split};

/// Returns the servers' addresses without their logins, and the login if any address has one. A login is the
/// part before the `@`, as in `nats://user:password@host`. Fails if two addresses have different logins.
fn parse_addresses(addresses: &[String]) -> Result<(Vec<ServerAddr>, Option<&str>), Error> {
    let mut servers = Vec::new();
    let mut first_login: Option<&str> = None;
    for address in addresses {
        let Address { scheme, login, host } = split(address.trim());
        if first_login.is_none() {
            first_login = login;
        } else if login.is_some() && login != first_login {
            let remedy = "put the same login in every address, or put it only in the first address";
            return Err(Error::Setting { setting: "nats", value: hide_login(address), remedy });
        }
        let server = format!("{scheme}{host}").parse::<ServerAddr>().map_err(|error| {
            Error::nats("connect to the NATS servers", format_args!("{}: {error}", hide_login(address)))
        })?;
        servers.push(server);
    }
    Ok((servers, first_login))
}

impl Access {
    /// Returns the servers' addresses, and the options for logging in and for TLS. The NATS client ignores a
    /// login in an address, such as `user:password@`, so this moves that login to the options.
    pub(crate) fn options(&self, addresses: &[String]) -> Result<(Vec<ServerAddr>, ConnectOptions), Error> {
        let (servers, login) = parse_addresses(addresses)?;
        let mut options = self.login(login)?;
        if self.ca_file.is_some() || self.certificate_file.is_some() || self.key_file.is_some() {
            options = options.tls_client_config(self.tls()?).require_tls(true);
        }
        Ok((servers, options))
    }

    /// Returns options with the configured login, and fails if there is more than one. `in_address` is the
    /// `user:password` or the token from a URL, still percent-encoded.
    fn login(&self, in_address: Option<&str>) -> Result<ConnectOptions, Error> {
        let options = ConnectOptions::new();
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        match (in_address, &self.token_file, &self.credentials_file, &self.nkey_file) {
            (None, None, None, None) => Ok(options),
            (Some(login), None, None, None) => Ok(match login.split_once(':') {
                Some((user, password)) => options.user_and_password(decode(user), decode(password)),
                None => options.token(decode(login)),
            }),
            (None, Some(path), None, None) => {
                let file = File {
                    action: "read `nats_token_file`",
                    path,
                    remedy: "specify a file that contains the token",
                };
                Ok(options.token(file.read()?))
            }
            (None, None, Some(path), None) => {
                let file = File {
                    action: "read `nats_credentials_file`",
                    path,
                    remedy: "specify a `.creds` file created by `nsc`",
                };
                // The client's parser needs a trailing newline, which `read` has trimmed.
                options.credentials(&(file.read()? + "\n")).map_err(|error| file.error(error))
            }
            (None, None, None, Some(path)) => {
                let file = File {
                    action: "read `nats_nkey_file`",
                    path,
                    remedy: "specify a file with a line that starts with `SU`",
                };
                let text = file.read()?;
                // A user's NKey seed, which is its private key, begins with `SU`. Other lines are ignored.
                let seed = text.lines().map(str::trim).find(|line| line.starts_with("SU"));
                Ok(options.nkey(seed.ok_or_else(|| file.error("the file contains no user seed"))?.to_owned()))
            }
            _ => Err(Error::Refused {
                action: "log in to NATS",
                reason: "more than one login is configured".to_owned(),
                remedy: "keep only one of these: the login in the address, `nats_token_file`, \
                         `nats_credentials_file` or `nats_nkey_file`",
            }),
        }
    }

    /// Builds the TLS configuration from the certificate files. The NATS client could read these files
    /// itself, but it fails on a BOM, and doesn't report which file is wrong.
    fn tls(&self) -> Result<ClientConfig, Error> {
        const PEM: &str = "specify a file in PEM format";
        let mut roots = RootCertStore::empty();
        if let Some(path) = &self.ca_file {
            let file = File { action: "read `nats_ca_file`", path, remedy: PEM };
            for certificate in file.certificates()? {
                roots.add(certificate).map_err(|error| file.error(error))?;
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        #[expect(deprecated, reason = "the other provider takes minutes to build")]
        let provider = Arc::new(crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.map_err(|error| Error::nats("set up TLS", error))?.with_root_certificates(roots);
        match (&self.certificate_file, &self.key_file) {
            (None, None) => Ok(config.with_no_client_auth()),
            (Some(certificate), Some(key)) => {
                let chain = File { action: "read `nats_certificate_file`", path: certificate, remedy: PEM }
                    .certificates()?;
                let file = File {
                    action: "read `nats_key_file`",
                    path: key,
                    remedy: "specify the certificate's private key, in PEM format",
                };
                // Discard the parser's error, because it can quote the key file.
                let key = PrivateKeyDer::from_pem_slice(file.read()?.as_bytes());
                let key = key.map_err(|_| file.error("the file contains no private key"))?;
                config.with_client_auth_cert(chain, key).map_err(|error| file.error(error))
            }
            _ => Err(Error::Refused {
                action: "set up TLS",
                reason: "a client certificate needs two files".to_owned(),
                remedy: "set both `nats_certificate_file` and `nats_key_file`",
            }),
        }
    }
}

/// A file named in the settings.
struct File<'a> {
    /// Completes "cannot …" in an error.
    action: &'static str,
    path: &'a Path,
    remedy: &'static str,
}

impl File<'_> {
    fn error(&self, error: impl Display) -> Error {
        Error::Refused {
            action: self.action,
            reason: format!("{}: {error}", self.path.display()),
            remedy: self.remedy,
        }
    }

    /// Returns the file's text without a BOM or surrounding whitespace, and with CRLF turned into LF. Fails
    /// if nothing is left.
    fn read(&self) -> Result<String, Error> {
        let text = std::fs::read_to_string(self.path).map_err(|error| self.error(error))?;
        let text = text.trim_start_matches('\u{feff}').trim().replace("\r\n", "\n");
        if text.is_empty() { Err(self.error("it is empty")) } else { Ok(text) }
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.read()?.as_bytes()).collect();
        match parsed {
            Ok(certificates) if !certificates.is_empty() => Ok(certificates),
            _ => Err(self.error("the file contains no certificate")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_name_the_setting_and_no_secret() {
        let scratch = tempfile::tempdir().expect("a directory");
        let file = Some(scratch.path().join("file"));
        std::fs::write(scratch.path().join("file"), "secret").expect("written");
        let none = Access::default;
        for (access, addresses, expected) in [
            (none(), "nats://a:secret@x nats://b:secret@y", "the same login"),
            (none(), "nats://a:secret@x:port", "nats://***@x:port"),
            (Access { token_file: file.clone(), ..none() }, "nats://secret@x", "more than one login"),
            (Access { token_file: Some(scratch.path().join("no")), ..none() }, "x", "`nats_token_file`"),
            (Access { credentials_file: file.clone(), ..none() }, "x", "`nats_credentials_file`"),
            (Access { nkey_file: file.clone(), ..none() }, "x", "no user seed"),
            (Access { ca_file: file.clone(), ..none() }, "x", "no certificate"),
            (Access { key_file: file, ..none() }, "x", "set both"),
        ] {
            let addresses: Vec<_> = addresses.split(' ').map(str::to_owned).collect();
            let error = access.options(&addresses).map(drop).expect_err(expected).to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
