//! Signs requests as the Standard Webhooks specification describes.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use disruptor_api::Secret;
use ring::hmac;
use ureq::http::HeaderMap;

pub(super) const ID: &str = "webhook-id";
const TIMESTAMP: &str = "webhook-timestamp";
const SIGNATURE: &str = "webhook-signature";

/// The headers that a signature consists of.
pub(super) const HEADERS: [&str; 3] = [ID, TIMESTAMP, SIGNATURE];

/// Returns the key in a secret, or `None` if the secret doesn't have the format of Standard Webhooks. That
/// format is `whsec_`, followed by a key of 24 to 64 bytes in base64, whose padding is optional.
pub(super) fn decode(secret: &Secret) -> Option<Vec<u8>> {
    // Trim the secret, because one that was read from a file often ends in a line break.
    let encoded = secret.reveal().trim().strip_prefix("whsec_")?.trim_end_matches('=');
    let key = STANDARD_NO_PAD.decode(encoded).ok()?;
    if (24..=64).contains(&key.len()) { Some(key) } else { None }
}

/// The keys of a stage. A stage without keys doesn't sign.
pub(super) struct Signer(Vec<hmac::Key>);

impl Signer {
    pub(super) fn new<'a>(secrets: impl Iterator<Item = &'a Secret>) -> Self {
        let key =
            |secret| hmac::Key::new(hmac::HMAC_SHA256, &decode(secret).expect("the secret was checked"));
        Self(secrets.map(key).collect())
    }

    /// Adds the timestamp and one signature for each key to `headers`, which must already have the `ID`
    /// header. The caller signs each retry anew, because receivers reject old timestamps.
    pub(super) fn sign(&self, headers: &mut HeaderMap, body: &[u8], now: SystemTime) {
        if self.0.is_empty() {
            return;
        }
        let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        // The signed text is `ID.SECONDS.BODY`.
        let seconds_between_dots = format!(".{seconds}.");
        let sign = |key| {
            let mut context = hmac::Context::with_key(key);
            context.update(headers[ID].as_bytes());
            context.update(seconds_between_dots.as_bytes());
            context.update(body);
            format!("v1,{}", STANDARD.encode(context.sign()))
        };
        let signatures = self.0.iter().map(sign).collect::<Vec<_>>().join(" ");
        headers.insert(TIMESTAMP, seconds.into());
        headers.insert(SIGNATURE, signatures.parse().expect("it is ASCII"));
    }
}
