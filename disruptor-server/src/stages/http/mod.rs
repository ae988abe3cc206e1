//! Sends events to a URL.
//!
//! | module | purpose |
//! |---|---|
//! | `serial` | the stage with one request at a time |
//! | `concurrent`, `schedule`, `pool` | the stage with several requests in flight |
//! | `headers`, `signature` | what a request says about its events |
//! | `endpoint`, `client` | one request and its response |

mod client;
mod concurrent;
mod endpoint;
mod headers;
mod pool;
mod schedule;
mod serial;
mod signature;

use std::sync::Arc;

use disruptor_api::{HttpStage, Secret};
use ureq::http::{HeaderName, HeaderValue, Uri};

use super::handler::Recipe;
use super::lease::Lease;
use super::targets::Origin;
use super::{Check, Context, Kind, pointer};
use concurrent::Concurrent;
use endpoint::Endpoint;
use serial::Serial;

/// Each request in flight needs a thread and a connection.
const MAX_CONCURRENCY: u32 = 256;

/// The headers that the client sets for every request.
const TRANSPORT_HEADERS: [&str; 4] = ["content-length", "transfer-encoding", "host", "connection"];

impl<'a> Kind<'a> for &'a HttpStage {
    fn name(&self) -> &'static str {
        "http"
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn idle_files(&self) -> usize {
        1
    }

    fn masked_url(&self) -> Option<String> {
        Some(disruptor_api::masked_url(&self.url))
    }

    fn check(&self, check: &mut Check<'_>) {
        match self.url.parse::<Uri>().map_err(|error| error.to_string()).and_then(|url| Origin::of(&url)) {
            Ok(_) if self.url.ends_with("/***") => {
                check.error("/url", "the URL is masked", "write it in full, as an admin token reads it");
            }
            Ok(origin) => check.reject_forbidden_host(&origin),
            Err(reason) => {
                let help = "write it as in `https://hooks.example.com/orders`";
                check.error("/url", format!("`{}` is not a URL: {reason}", self.url), help);
            }
        }
        check_headers(self, check);
        check_signing_secrets(self, check);
        if !(1..=MAX_CONCURRENCY).contains(&self.concurrency) {
            let text = format!("`concurrency` is out of range: {}", self.concurrency);
            check.error("/concurrency", text, format!("choose 1 to {MAX_CONCURRENCY}"));
        } else if self.concurrency > 1 && self.batch > 1 {
            check.error(
                "/concurrency",
                "`concurrency` and `batch` can't both be above 1",
                "remove one of them",
            );
        }
        check.batch(self.batch);
        check.attempts(self.attempts);
        check.timeout(self.timeout.0);
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let permissions = context.environment.permissions.clone();
        let endpoint = Arc::new(Endpoint::new(self, permissions, context.source()));
        let batch = self.batch as usize;
        let serial_endpoint = Arc::clone(&endpoint);
        let serial = Recipe::new(move || Ok(Serial::new(Arc::clone(&serial_endpoint), batch)));
        let mut recipe = Recipe { attempts: self.attempts, longest_pause: self.longest_pause.0, ..serial };
        if self.concurrency > 1 {
            let concurrency = self.concurrency as usize;
            // This handler retries by itself, with the recipe's policy.
            let retry = recipe.retry();
            let backoff = recipe.backoff();
            // The handler starts requests long after it has taken their events. Before each request, it
            // checks with the lease that this server still leads the pipeline.
            let lease = Lease::new(&context.environment.neighbours, context.definition);
            // Replace only the recipe's handler, and keep its retry settings.
            recipe.make = Arc::new(move |link| {
                let schedule = schedule::Schedule::new(concurrency, retry.clone(), backoff.clone());
                Ok(Box::new(Concurrent::new(Arc::clone(&endpoint), schedule, link, lease.clone())))
            });
        }
        recipe
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        self.headers
            .iter()
            .map(|(name, value)| (pointer("headers", name), value))
            .chain(signing_secrets(self))
            .collect()
    }

    /// False, because "host" means this server's machine: the stage uses none of its programs or directories.
    fn uses_host(&self) -> bool {
        false
    }

    /// Empty, because targets are the pipelines that a stage publishes to, and not URLs.
    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }
}

fn check_headers(stage: &HttpStage, check: &mut Check<'_>) {
    for (name, value) in &stage.headers {
        let is_among = |names: &[&str]| names.iter().any(|reserved| name.eq_ignore_ascii_case(reserved));
        let is_set_by_signer = stage.secret.is_some() && is_among(&signature::HEADERS);
        let pointer = pointer("headers", name);
        if name.parse::<HeaderName>().is_err() || HeaderValue::from_str(value.reveal()).is_err() {
            let help = "use a name without spaces or colons, and a value without line breaks";
            check.error(&pointer, format!("`{name}` or its value isn't valid in a header"), help);
        } else if is_among(&TRANSPORT_HEADERS) || is_set_by_signer {
            check.error(&pointer, format!("the server itself sets the header `{name}`"), "remove it");
        }
    }
}

fn check_signing_secrets(stage: &HttpStage, check: &mut Check<'_>) {
    for (pointer, secret) in signing_secrets(stage) {
        // A secret that is given as `***` is skipped here, because it is already reported as missing.
        let is_masked = secret.reveal() == Secret::HIDDEN;
        if !is_masked && signature::decode(secret).is_none() {
            let text = "a signing secret must be `whsec_` followed by 24 to 64 bytes in Base64";
            check.error(&pointer, text, "generate a secret with: echo whsec_$(openssl rand -base64 32)");
        }
    }
    if stage.secret.is_none() && stage.previous_secret.is_some() {
        check.error("/previous_secret", "`previous_secret` needs `secret`", "add the new secret as `secret`");
    }
}

/// Returns the secrets that sign requests, each with its JSON pointer in the stage's definition.
fn signing_secrets(stage: &HttpStage) -> impl Iterator<Item = (String, &Secret)> {
    let all = [("/secret", &stage.secret), ("/previous_secret", &stage.previous_secret)];
    all.into_iter().filter_map(|(pointer, secret)| Some((pointer.to_owned(), secret.as_ref()?)))
}
