//! Tokens and what they allow.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// What the holder of a token may do. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Read events, states and metrics.
    Read,
    /// Also publish events.
    Write,
    /// Also create, stop and delete pipelines.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}

/// A token as the configuration stores it: its hash, not the token itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The name of the token's holder, for the request log.
    pub name: String,
    /// What its holder may do.
    pub role: Role,
    /// The SHA-256 of the token, in hexadecimal digits.
    #[serde(deserialize_with = "hash")]
    pub sha256: String,
}

fn hash<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(text.to_ascii_lowercase());
    }
    let help = "write the output of: printf %s TOKEN | sha256sum";
    Err(serde::de::Error::custom(format!("a SHA-256 has 64 hexadecimal digits\nhelp: {help}")))
}

impl Token {
    /// Creates a random token, and returns it together with its configuration entry. The token can't be
    /// recovered from the entry, so give the token to its holder now.
    ///
    /// # Errors
    /// Returns an error if the OS provides no random numbers.
    pub fn generate(name: impl Into<String>, role: Role) -> io::Result<(String, Self)> {
        let mut random = [0; 32];
        File::open("/dev/urandom")?.read_exact(&mut random)?;
        let secret = hexadecimal(&random);
        let token = Self { name: name.into(), role, sha256: digest(secret.as_bytes()) };
        Ok((secret, token))
    }

    /// Whether this entry has the given digest. Comparing hashes leaks nothing about the secret.
    pub(crate) fn matches(&self, digest: &str) -> bool {
        self.sha256 == digest
    }
}

/// Returns the SHA-256 in hexadecimal digits.
pub(crate) fn digest(secret: &[u8]) -> String {
    hexadecimal(&Sha256::digest(secret))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_matches_its_own_secret_only() {
        let (secret, token) = Token::generate("ci", Role::Write).expect("random numbers");
        let (other, _) = Token::generate("ci", Role::Write).expect("random numbers");
        assert!(token.matches(&digest(secret.as_bytes())) && !token.matches(&digest(other.as_bytes())));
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
