//! Connects to the server that the options select.

use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub(crate) use disruptor_client::Client;
use disruptor_client::{Builder, Error, Pipeline};

use crate::arguments::Shared;
use crate::contexts::Target;
use crate::failure::Result;

/// How long a command that changes data retries while the server is unreachable or busy.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns an idempotency key for a command that has no `--id`.
pub(crate) fn new_id() -> String {
    // The OS seeds this hasher.
    let random = RandomState::new();
    format!("{:016x}{:016x}", random.hash_one(0), random.hash_one(1))
}

/// Sends a request that has an idempotency key. A wrong URL fails at once, but a request that the server may
/// have applied is retried.
pub(crate) fn send_keyed<T>(
    shared: &Shared,
    send: impl Fn(&Client) -> Result<T, Error>,
) -> Result<Result<T, Error>> {
    Ok(match send(&connect(shared)?) {
        Err(first) if first.status() == Some(429) => send(&connect_with_retries(shared, RETRY_TIMEOUT)?),
        // A 504 means that the command's own timeout has passed.
        Err(first) if first.is_temporary() && !first.is_outcome_known() && first.status() != Some(504) => {
            let again = send(&connect_with_retries(shared, RETRY_TIMEOUT)?);
            again.map_err(|last| if last.is_temporary() { first } else { last })
        }
        result => result,
    })
}

/// Returns a client that doesn't retry, so that the command fails on the first error.
pub(crate) fn connect(shared: &Shared) -> Result<Client> {
    Ok(builder(&Target::of(shared)?).build()?)
}

/// Returns a client that retries for this long while the server is restarting or busy.
pub(crate) fn connect_with_retries(shared: &Shared, retry_for: Duration) -> Result<Client> {
    // An outage causes several retries, but is reported only once.
    let last = Mutex::new(None::<Instant>);
    let tell = move |error: &Error| {
        let Ok(mut last) = last.lock() else { return };
        if last.replace(Instant::now()).is_none_or(|last| last.elapsed() > Duration::from_secs(10)) {
            anstream::eprintln!("waiting for the server: {}", error.text());
        }
    };
    Ok(builder(&Target::of(shared)?).retry_for(retry_for).on_wait(tell).build()?)
}

/// Returns a pipeline handle whose calls are retried during outages. A wrong name or URL fails immediately.
pub(crate) fn pipeline_with_retries(shared: &Shared, name: &str, retry_for: Duration) -> Result<Pipeline> {
    match connect(shared)?.pipeline(name).get() {
        Err(error) if error.status() != Some(429) => Err(error.into()),
        _ => Ok(connect_with_retries(shared, retry_for)?.pipeline(name)),
    }
}

pub(crate) fn builder(target: &Target) -> Builder {
    let mut builder = Client::builder(&target.url.value).retry_for(Duration::ZERO);
    if let Some(token) = &target.token {
        builder = builder.token(&token.value);
    }
    if let Some(ca) = &target.ca {
        builder = builder.ca(&ca.value);
    }
    builder
}
