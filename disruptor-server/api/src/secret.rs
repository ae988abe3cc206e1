//! Passwords and tokens in definitions.

use std::cell::Cell;
use std::fmt;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

thread_local! {
    /// Set during [`with_secrets`]. Serde has no other way to pass an option down to one type.
    static IS_REVEALING: Cell<bool> = const { Cell::new(false) };
}

/// A string that is never shown: it prints and serializes as `***`.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema))]
pub struct Secret(String);

impl Secret {
    /// What is shown in place of a secret.
    pub const HIDDEN: &str = "***";

    /// Returns the secret itself.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

/// Returns a value as JSON with its secrets in clear text, to store it or to send it to a server.
///
/// # Errors
/// Fails in the same cases as [`serde_json::to_value`].
pub fn with_secrets(value: &impl Serialize) -> serde_json::Result<Value> {
    /// Hides secrets again on drop, so that a panic can't leave them revealed.
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            IS_REVEALING.set(self.0);
        }
    }

    let _restore = Restore(IS_REVEALING.replace(true));
    serde_json::to_value(value)
}

/// Returns a URL with `***` for its credentials, and for all that follows its host and port. Many services put
/// a webhook's key in the path or the query.
#[must_use]
pub fn masked_url(url: &str) -> String {
    let is_scheme = |(scheme, _): &(&str, &str)| scheme.bytes().all(|byte| byte.is_ascii_alphabetic());
    let Some((scheme, rest)) = url.split_once("://").filter(is_scheme) else { return url.to_owned() };
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let host = authority.rsplit_once('@').map_or(authority.to_owned(), |(_, host)| format!("***@{host}"));
    format!("{scheme}://{host}{}", if rest.len() > 1 { "/***" } else { rest })
}

/// Applies [`masked_url`] to each string in a value.
pub fn mask_urls(value: &mut Value) {
    match value {
        Value::String(text) => *text = masked_url(text),
        Value::Array(all) => all.iter_mut().for_each(mask_urls),
        Value::Object(all) => all.values_mut().for_each(mask_urls),
        _ => {}
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::HIDDEN)
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(if IS_REVEALING.get() { &self.0 } else { Self::HIDDEN })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_masked_url_shows_only_where_it_leads() {
        for (url, masked) in [
            ("https://a.test/hooks/key?code=key", "https://a.test/***"),
            ("https://a.test:8443?code=k@y", "https://a.test:8443/***"),
            ("nats://me:secret@10.0.0.1:4222", "nats://***@10.0.0.1:4222"),
            ("http://[::1]/", "http://[::1]/"),
            (r#".link == "https://a.test/b""#, r#".link == "https://a.test/b""#),
        ] {
            assert_eq!(masked_url(url), masked);
        }
    }

    #[test]
    fn secrets_are_in_clear_text_only_on_request() {
        let secrets = [Secret::from("hunter2")];
        assert_eq!(with_secrets(&secrets).expect("JSON")[0], "hunter2");
        assert_eq!(serde_json::to_string(&secrets).expect("JSON"), r#"["***"]"#);
        assert_eq!(format!("{secrets:?}"), "[***]");
    }
}
