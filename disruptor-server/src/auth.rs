//! Tokens and what they allow.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::SystemTime;

use clap::ValueEnum;
use derive_more::Display;
use disruptor_api::Problem;
use disruptor_service::Caller;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// What the holder of a token may do. Each role includes those before it.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display, ValueEnum,
)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "snake_case")]
pub enum Role {
    /// Read events, states and metrics.
    Read,
    /// Also publish events.
    Write,
    /// Also create, stop and delete pipelines.
    Admin,
}

/// Deserializes a SHA-256 in hexadecimal digits, and converts them to lower case.
fn hash<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(text.to_ascii_lowercase());
    }
    let help = "write the output of: printf %s TOKEN | sha256sum";
    Err(serde::de::Error::custom(format!("a SHA-256 has 64 hexadecimal digits\nhelp: {help}")))
}

/// A token as the configuration stores it: its hash, not the token itself.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The name of the token's holder, for the request log. Services get it as the caller.
    pub name: String,
    /// What its holder may do.
    pub role: Role,
    /// The SHA-256 of the token, in hexadecimal digits.
    #[serde(deserialize_with = "hash")]
    pub sha256: String,
    /// Limits the token to these pipelines. An entry is a name, or a prefix followed by `*`, such as
    /// `billing-*`. Without this key, the token applies to all pipelines and to the server itself.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub(crate) pipelines: Option<Vec<String>>,
    /// Trusts the holder to create tickets for any end user of its services, and so to act as that user. Tokens
    /// with the role `admin` always can.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) issuer: bool,
    /// In a request with a user's ticket: that user.
    #[serde(skip)]
    pub(crate) user: Option<Caller>,
    /// In a request with a ticket: when that expires.
    #[serde(skip)]
    pub(crate) expiry: Option<SystemTime>,
}

/// Deserializes a token's list of pipelines, and reads `null` as an empty list.
///
/// In YAML, a key whose entries are all commented out is null. As `None`, that mistake would give the token
/// access to all pipelines.
fn present<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

impl Token {
    /// Creates a random token. Returns its secret, and the `Token` that goes into the configuration. The
    /// secret can't be recovered from the `Token`, so give the secret to its holder now.
    ///
    /// # Errors
    /// Returns an error if the OS provides no random numbers.
    pub fn generate(name: impl Into<String>, role: Role) -> io::Result<(String, Self)> {
        let secret = random_secret()?;
        let token = Self { name: name.into(), role, sha256: digest(secret.as_bytes()), ..Self::open() };
        Ok((secret, token))
    }

    /// Returns the token that everyone has on a server without tokens: the role `admin` for all pipelines.
    /// Like every admin, it may issue tickets for users.
    pub(crate) fn open() -> Self {
        let (name, sha256) = Default::default();
        Self { name, role: Role::Admin, sha256, pipelines: None, issuer: false, user: None, expiry: None }
    }

    /// Whether the holder may issue tickets for end users, and so act as any of them.
    pub(crate) fn is_issuer(&self) -> bool {
        self.issuer || self.role == Role::Admin
    }

    /// Returns the token for an end user who presents a ticket. `self` is the token of the ticket's issuer.
    /// The user's token covers only `service`, has at most the role `write`, and can't issue user tickets.
    pub(crate) fn for_user(&self, user: &str, service: &str) -> Self {
        let pipelines = Some(vec![service.to_owned()]);
        let user = Some(Caller::user(user));
        Self { role: self.role.min(Role::Write), pipelines, issuer: false, user, ..self.clone() }
    }

    /// Returns the identity that a service gets: the user of a ticket, or else the token's holder.
    pub(crate) fn caller(&self) -> Caller {
        self.user.clone().unwrap_or_else(|| Caller::token(&self.name))
    }

    /// Whether the token may be used for the pipeline `name`. A token's scope is the list of pipelines that
    /// it is limited to, and a token without one covers all pipelines.
    pub(crate) fn covers(&self, name: &str) -> bool {
        let matches = |entry: &String| match entry.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => entry == name,
        };
        self.pipelines.as_ref().is_none_or(|entries| entries.iter().any(matches))
    }
}

/// Checks the tokens that are limited to some pipelines, and returns their errors. An error's JSON pointer
/// begins with the token's index in `tokens`.
pub(crate) fn check_scopes(tokens: &[Arc<Token>]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        let Some(entries) = &token.pipelines else { continue };
        if entries.is_empty() {
            problems.push(empty_scope(token).at(format!("/{index}/pipelines")));
        }
        for (number, entry) in entries.iter().enumerate() {
            if !is_name_or_prefix(entry) {
                problems.push(invalid_entry(entry).at(format!("/{index}/pipelines/{number}")));
            }
        }
        // A request gets only the first entry with its token's hash, so the scopes of several wouldn't add
        // up.
        let times_listed = tokens.iter().filter(|other| other.sha256 == token.sha256).count();
        if times_listed > 1 {
            problems.push(repeated_token(token).at(format!("/{index}/sha256")));
        }
    }
    problems
}

/// Whether an entry of a scope is a pipeline's name, or a prefix followed by `*`. The prefix may be empty.
fn is_name_or_prefix(entry: &str) -> bool {
    let name = entry.strip_suffix('*').unwrap_or(entry);
    !entry.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn empty_scope(token: &Token) -> Problem {
    Problem::new(format!("the token of `{}` has an empty list of pipelines", token.name))
        .help("list its pipelines, or remove the key `pipelines` to allow all pipelines")
}

fn invalid_entry(entry: &str) -> Problem {
    Problem::new(format!("`{}` is neither a pipeline's name nor a prefix", entry.escape_debug()))
        .help("write a name such as `orders`, or a prefix such as `billing-*`")
}

fn repeated_token(token: &Token) -> Problem {
    Problem::new(format!("the token of `{}` is listed more than once", token.name))
        .help("list all its pipelines in one entry, or create a token for each role")
}

/// Returns 256 random bits in hexadecimal digits.
pub(crate) fn random_secret() -> io::Result<String> {
    let mut random = [0; 32];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    Ok(hex::encode(random))
}

/// Returns the SHA-256 in hexadecimal digits.
pub(crate) fn digest(secret: &[u8]) -> String {
    hex::encode(Sha256::digest(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_matches_its_own_secret_only() {
        let (secret, token) = Token::generate("ci", Role::Write).expect("random numbers");
        let (other, _) = Token::generate("ci", Role::Write).expect("random numbers");
        assert!(token.sha256 == digest(secret.as_bytes()) && token.sha256 != digest(other.as_bytes()));
        // From RFC 6234: the hash of "abc".
        assert_eq!(digest(b"abc"), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }

    #[test]
    fn a_secret_in_place_of_its_hash_is_refused_with_the_remedy() {
        let written = r#"{"name": "ci", "role": "write", "sha256": "hunter2"}"#;
        let error = serde_json::from_str::<Token>(written).expect_err("no hash").to_string();
        assert!(error.contains("sha256sum"), "{error}");
    }
}
