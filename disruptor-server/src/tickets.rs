//! Tickets: short-lived credentials that stand in for the token that has issued them. With a ticket, a
//! browser reads the events of one pipeline, or uses one service.
//!
//! A ticket is `EXPIRY.TOKEN.SIGNATURE`: its expiry in Unix seconds, a short id of its token, and an HMAC of
//! the expiry, the token's hash and the pipeline's name. Servers store no tickets. The key is a secret of the
//! server, because the hashes of tokens aren't secret. A user's ticket ends with `.USER`, which is in base64
//! and signed too. A service sees that user as the caller.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use disruptor_api::{Problem, Secret};
use disruptor_engine::files;
use ring::hmac;

use crate::auth::{Token, digest, random_secret};
use crate::util::lock;

/// The file in the data directory that holds a single server's secret. No pipeline can have this name.
const SECRET_FILE: &str = "tickets.key";

const MIN_SECRET_BYTES: usize = 16;
const TOKEN_ID_BYTES: usize = 8;

/// Why a ticket is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Invalid,
    Expired,
}

/// The parts of a ticket whose signature hasn't been checked.
struct Ticket<'a> {
    expiry_seconds: u64,
    token_id: &'a str,
    signature: Vec<u8>,
    /// The user's name, still in base64.
    user: Option<&'a str>,
}

impl<'a> Ticket<'a> {
    /// Parses `EXPIRY.TOKEN.SIGNATURE`, which may be followed by `.USER`.
    fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.splitn(4, '.');
        let expiry_seconds = parts.next()?.parse().ok()?;
        let token_id = parts.next()?;
        let signature = URL_SAFE_NO_PAD.decode(parts.next()?).ok()?;
        Some(Self { expiry_seconds, token_id, signature, user: parts.next() })
    }

    /// Whether one of the keys has signed the ticket for this token and this pipeline.
    fn is_signed_for(&self, token: &Token, pipeline: &str, keys: &[hmac::Key]) -> bool {
        if token_id(token) != self.token_id {
            return false;
        }
        let text = signed_text(self.expiry_seconds, token, pipeline, self.user);
        keys.iter().any(|key| hmac::verify(key, text.as_bytes(), &self.signature).is_ok())
    }
}

/// The keys that sign and verify tickets.
pub(crate) struct TicketKeys {
    /// The first key signs. The list is empty until the secret has been read from `file`.
    keys: Mutex<Vec<hmac::Key>>,
    file: PathBuf,
}

/// Returns the errors in `server.ticket_secret`.
pub(crate) fn check_secret(secret: Option<&Secret>) -> Vec<Problem> {
    if secret.is_none_or(|secret| secret.reveal().len() >= MIN_SECRET_BYTES) {
        return Vec::new();
    }
    let text = format!("`ticket_secret` must have at least {MIN_SECRET_BYTES} bytes");
    // The empty JSON pointer means the secret itself. The caller prefixes its place in the configuration.
    vec![Problem::new(text).at("").help("generate a secret with: openssl rand -hex 32")]
}

/// Derives the signing key from a secret. Other protocols, such as gossip, may use the same secret. Signing
/// with a derived key keeps an attacker from reusing a ticket's signature in those protocols.
fn key(secret: &str) -> hmac::Key {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), b"disruptor tickets 1");
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}

/// Returns the short id by which a ticket names its token.
fn token_id(grant: &Token) -> String {
    digest(grant.sha256.as_bytes())[..TOKEN_ID_BYTES].to_owned()
}

/// Returns the text that a ticket's signature covers. `user` is in base64.
fn signed_text(expiry: u64, token: &Token, pipeline: &str, user: Option<&str>) -> String {
    let token_hash = &token.sha256;
    match user {
        None => format!("{expiry}.{token_hash}.{pipeline}"),
        // Two different tickets must never get the same text. The prefix `user` differs from any `expiry`
        // that begins the text above. And base64 has no dot, so it is clear where `user` ends.
        Some(user) => format!("user.{user}.{expiry}.{token_hash}.{pipeline}"),
    }
}

/// Returns the rights of a user's ticket that this token has issued. Returns `None` if the user's name can't
/// be decoded, or if the token may no longer issue such a ticket.
fn user_grant(token: &Token, user_base64: &str, pipeline: &str) -> Option<Token> {
    let user = String::from_utf8(URL_SAFE_NO_PAD.decode(user_base64).ok()?).ok()?;
    let may_issue = token.is_issuer() && token.covers(pipeline);
    if may_issue { Some(token.for_user(&user, pipeline)) } else { None }
}

/// Whether a credential has the form of a user's ticket, `EXPIRY.TOKEN.SIGNATURE.USER`.
pub(crate) fn names_user(ticket: &str) -> bool {
    let mut parts = ticket.split('.');
    let Some(expiry) = parts.next() else { return false };
    let Some(id) = parts.next() else { return false };
    let has_signature_and_user = parts.count() == 2;
    expiry.parse::<u64>().is_ok() && id.len() == TOKEN_ID_BYTES && has_signature_and_user
}

/// What to do if a single server has no secret yet.
#[derive(PartialEq)]
enum IfMissing {
    Create,
    Leave,
}

impl TicketKeys {
    /// Derives the keys for tickets from the `configured` secret, or else from the cluster's gossip secrets.
    /// `cluster` is `None` on a single server.
    pub(crate) fn new(configured: Option<&Secret>, cluster: Option<&[Secret]>, data: &Path) -> Self {
        let keys = match (configured, cluster) {
            (Some(secret), _) => vec![key(secret.reveal())],
            // A cluster without secrets has no tokens, so anyone may create tickets. Its servers must accept
            // each other's, so they use a fixed key.
            (None, Some([])) => vec![key("")],
            (None, Some(secrets)) => secrets.iter().map(|it| key(it.reveal())).collect(),
            // When a single server first needs a key, `Self::keys` reads or generates a secret in `file`.
            (None, None) => Vec::new(),
        };
        Self { keys: Mutex::new(keys), file: data.join(SECRET_FILE) }
    }

    /// Returns the keys for signing and checking tickets. The list is empty if the server has no secret.
    fn keys(&self, if_missing: IfMissing) -> io::Result<Vec<hmac::Key>> {
        let mut keys = lock(&self.keys);
        if keys.is_empty() {
            let secret = match fs::read_to_string(&self.file) {
                Ok(secret) if secret.len() >= MIN_SECRET_BYTES => secret,
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                // The file is missing or too short.
                _ if if_missing == IfMissing::Create => {
                    let secret = random_secret()?;
                    files::replace_with_mode(&self.file, secret.as_bytes(), 0o600)?;
                    secret
                }
                _ => return Ok(Vec::new()),
            };
            keys.push(key(&secret));
        }
        Ok(keys.clone())
    }

    /// Signs a definition. Returns `None` if the server's secret can't be read or stored.
    pub(crate) fn sign_revision(&self, definition: &str) -> Option<String> {
        // No ticket's text begins with this word.
        let signature = hmac::sign(
            self.keys(IfMissing::Create).ok()?.first()?,
            format!("revision.{definition}").as_bytes(),
        );
        Some(URL_SAFE_NO_PAD.encode(signature))
    }

    /// Returns a signed ticket for this token and this pipeline, which expires at the Unix time
    /// `expiry_seconds`. With `user`, the ticket also names that end user. The first call may write a new
    /// secret to the disk.
    pub(crate) fn issue(
        &self,
        token: &Token,
        pipeline: &str,
        user: Option<&str>,
        expiry_seconds: u64,
    ) -> io::Result<String> {
        let user = user.map(|user| URL_SAFE_NO_PAD.encode(user));
        let text = signed_text(expiry_seconds, token, pipeline, user.as_deref());
        let keys = self.keys(IfMissing::Create)?;
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&keys[0], text.as_bytes()));
        let id = token_id(token);
        match user {
            None => Ok(format!("{expiry_seconds}.{id}.{signature}")),
            Some(user) => Ok(format!("{expiry_seconds}.{id}.{signature}.{user}")),
        }
    }

    /// Returns what the holder of a ticket for this pipeline may do.
    pub(crate) fn verify(
        &self,
        ticket: &str,
        tokens: &[Arc<Token>],
        pipeline: &str,
        now: SystemTime,
    ) -> Result<Arc<Token>, Rejection> {
        let grant = self.authenticate(ticket, tokens, pipeline).ok_or(Rejection::Invalid)?;
        if Some(now) < grant.expiry { Ok(Arc::new(grant)) } else { Err(Rejection::Expired) }
    }

    /// Returns a ticket's rights and expiry, if one of `tokens` has issued it for this pipeline. This doesn't
    /// check whether the ticket has expired.
    fn authenticate(&self, ticket: &str, tokens: &[Arc<Token>], pipeline: &str) -> Option<Token> {
        let ticket = Ticket::parse(ticket)?;
        // A server that has no secret has issued no ticket, so checking one never creates a secret.
        let keys = self.keys(IfMissing::Leave).ok()?;
        let token = tokens.iter().find(|token| ticket.is_signed_for(token, pipeline, &keys))?;
        let expiry = UNIX_EPOCH.checked_add(Duration::from_secs(ticket.expiry_seconds))?;
        let grant = match ticket.user {
            None => Token::clone(token),
            Some(user) => user_grant(token, user, pipeline)?,
        };
        Some(Token { expiry: Some(expiry), ..grant })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Role, Token};

    fn grants() -> [Arc<Token>; 1] {
        [Arc::new(Token::generate("shop", Role::Admin).expect("random").1)]
    }

    #[test]
    fn a_ticket_is_valid_until_it_expires_and_only_if_no_character_is_changed() {
        [None, Some("anna")].into_iter().for_each(check_ticket);
    }

    fn check_ticket(user: Option<&str>) {
        let keys = TicketKeys::new(Some(&"a secret".into()), None, Path::new(""));
        let grants = grants();
        let ticket = keys.issue(&grants[0], "orders", user, 1_000).expect("a ticket");
        let verify = |ticket: &str, pipeline, seconds| {
            keys.verify(ticket, &grants, pipeline, UNIX_EPOCH + Duration::from_secs(seconds)).err()
        };
        assert_eq!(verify(&ticket, "orders", 999), None);
        assert_eq!(verify(&ticket, "orders", 1_000), Some(Rejection::Expired));
        assert_eq!(verify(&ticket, "orders2", 999), Some(Rejection::Invalid));
        for (index, old) in ticket.char_indices() {
            let mut changed = ticket.clone();
            changed.replace_range(index..=index, if old == '2' { "3" } else { "2" });
            assert_eq!(verify(&changed, "orders", 999), Some(Rejection::Invalid), "{changed}");
        }
    }

    #[test]
    fn a_cluster_signs_with_its_first_secret_and_verifies_with_all() {
        let old = Secret::from("old");
        let new = Secret::from("new");
        let grants = grants();
        let keys = |secrets: &[Secret]| TicketKeys::new(None, Some(secrets), Path::new(""));
        let ticket =
            keys(&[old.clone(), new.clone()]).issue(&grants[0], "orders", None, 1).expect("a ticket");
        let accepts =
            |secrets: &[Secret]| keys(secrets).verify(&ticket, &grants, "orders", UNIX_EPOCH).is_ok();
        assert!(accepts(&[new.clone(), old]) && !accepts(&[new]) && !accepts(&[]));
    }
}
