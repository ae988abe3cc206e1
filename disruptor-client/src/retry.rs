//! Retries, with exponential backoff and jitter.

use std::thread;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::http::{Call, Http, Settings};

/// The backoff between retries. Jitter can double each delay, so the longest actual delay is one second.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(25))
    .with_max_delay(Duration::from_millis(500))
    .with_jitter()
    .without_max_times();

impl Http {
    /// Retries for as long as the settings allow. `is_safe` says that no effect can happen twice.
    pub(crate) fn repeat_if<T>(
        &self,
        mut attempt: impl FnMut() -> Result<T>,
        is_safe: impl Fn(&Error) -> bool,
    ) -> Result<T> {
        let mut retries = Retries::default();
        loop {
            match attempt() {
                Err(error) if is_safe(&error) => retries.wait(&self.settings, error)?,
                result => return result,
            }
        }
    }

    pub(crate) fn fetch_once(&self, call: &Call<'_>) -> Result<String> {
        self.text(&mut self.attempt(call)?)
    }

    /// Sends a request, and reads its response. If the connection breaks while the response is being read,
    /// the attempt counts as failed.
    pub(crate) fn fetch(&self, call: &Call<'_>) -> Result<String> {
        let has_key = call.headers.iter().any(|(name, _)| *name == "idempotency-key");
        let mut in_doubt = None;
        let attempt = || {
            self.fetch_once(call).inspect_err(|error| {
                if has_key && !error.is_outcome_known() {
                    in_doubt = Some(error.clone());
                }
            })
        };
        // A later attempt that has no effect says nothing about an earlier one.
        self.repeat_if(attempt, |error| call.is_idempotent || error.is_without_effect())
            .map_err(|last| in_doubt.filter(|_| last.is_temporary()).unwrap_or(last))
    }

    /// Sends a `DELETE` request. A 404 counts as success if an earlier attempt may have taken effect.
    pub(crate) fn delete(&self, call: &Call<'_>) -> Result {
        let mut may_be_deleted = false;
        let delete = || match self.attempt(call) {
            Err(error) if may_be_deleted && error.status() == Some(404) => Ok(()),
            result => {
                may_be_deleted |= result.as_ref().is_err_and(|error| !error.is_without_effect());
                result.map(drop)
            }
        };
        self.repeat_if(delete, |_| true)
    }

    pub(crate) fn json<T: DeserializeOwned>(&self, call: &Call<'_>) -> Result<T> {
        self.parse(self.fetch(call)?.as_bytes())
    }
}

/// The state of the retries of one call.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    /// The time of the first error since the server was last reached.
    begun: Option<Instant>,
    /// Created lazily at the first retry, because readers create a `Retries` for each event.
    backoff: Option<ExponentialBackoff>,
}

impl Retries {
    /// Waits before the next attempt. Returns the error if a retry can't help, or if the time is up.
    pub(crate) fn wait(&mut self, settings: &Settings, error: Error) -> Result {
        let begun = *self.begun.get_or_insert_with(Instant::now);
        let left = settings.retry_for.saturating_sub(begun.elapsed());
        if !error.is_temporary() || left.is_zero() {
            return Err(error);
        }
        if let Some(call) = &settings.on_wait {
            call(&error);
        }
        self.sleep(error.retry_after().unwrap_or_default(), left);
        Ok(())
    }

    /// Waits for the next delay of the backoff, within these bounds.
    pub(crate) fn sleep(&mut self, min: Duration, max: Duration) {
        thread::sleep(self.next_delay().max(min).min(max));
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        self.backoff.get_or_insert_with(|| BACKOFF.build()).next().unwrap_or_default()
    }

    /// Resets the retry period, because the server was reached.
    pub(crate) fn renew(&mut self) {
        self.begun = None;
    }
}
