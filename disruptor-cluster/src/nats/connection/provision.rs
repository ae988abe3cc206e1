//! Creates the JetStream streams that hold the logs and the pipeline list, and keeps their settings up to
//! date.
//!
//! In this file, a *stream* is a JetStream stream, and its *replicas* are its copies on the NATS servers. A
//! pipeline's *log* is the stream through which it is replicated. A pipeline's `id` tells it from earlier
//! pipelines with the same name. The setting `keep` is the number of bytes that a log should retain.

use std::collections::BTreeMap;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::stream::{Config, DiscardPolicy, StorageType, Stream};
use futures_util::{StreamExt, stream};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Nats;
use super::api::convert_api_error;
use crate::{Error, Settings};

/// The list's size limit, for accounts that require one: enough for thousands of definitions.
const LIST_BYTES: i64 = 8 << 20;

/// How long a NATS replica may be silent before it counts as missing.
const SILENCE_NANOS: u64 = 10_000_000_000;

/// The maximum number of concurrent requests when many streams or keys are read.
pub(crate) const PARALLEL_REQUESTS: usize = 16;

/// A stream that should exist.
struct Expected {
    /// What a warning calls it.
    title: String,
    name: String,
    /// The least size limit that it should have.
    min_limit: i64,
}

/// What is wrong with a stream.
struct Problem {
    /// What a warning calls the stream.
    title: String,
    cause: String,
}

impl Nats {
    /// Opens a pipeline's log. Creates the log if it is missing, unless the pipeline list shows that the
    /// pipeline was deleted or replaced.
    pub(crate) async fn provision_log(&self, pipeline: &str, id: u64) -> Result<Stream, Error> {
        self.open_log(pipeline, id).await.map_err(|error| match error {
            // `Refused` would tell the caller that only a change of settings can help. But a restarting NATS
            // server also refuses requests for a moment. So report a transient error, which lets replicas
            // stay open during an outage.
            Error::Refused { action, reason, remedy } => Error::nats(action, format!("{reason}; {remedy}")),
            error => error,
        })
    }

    /// Opens a pipeline's log. A missing log is created, unless the pipeline was deleted or replaced. An
    /// existing log's size limit is raised if it is below the setting `keep`.
    async fn open_log(&self, pipeline: &str, id: u64) -> Result<Stream, Error> {
        const ACTION: &str = "open the log";
        let name = log_name(self.settings(), pipeline, id);
        if let Some(mut info) = self.stream_info::<Value>(ACTION, &name).await? {
            self.raise_size_limit(&name, &mut info["config"]).await;
        } else {
            self.add_log_unless_deleted(pipeline, id).await?;
        }
        self.context().get_stream(name).await.map_err(|error| self.unanswered(ACTION, error))
    }

    /// Raises a log's size limit to the setting `keep`. It never lowers the limit, or nodes with different
    /// settings would keep shrinking the log and losing records.
    async fn raise_size_limit(&self, name: &str, config: &mut Value) {
        if has_limit_below(config, self.keep_bytes()) {
            config["max_bytes"] = self.keep_bytes().into();
            // Ignore errors. The log still works with its old limit, and `check_streams` warns about it.
            let _ = self.update_stream("enlarge the log", name, config).await;
        }
    }

    /// Creates a pipeline's log. Fails with `Error::Deleted` if the pipeline was deleted or replaced.
    async fn add_log_unless_deleted(&self, pipeline: &str, id: u64) -> Result<(), Error> {
        let deleted = || Error::Deleted { pipeline: pipeline.to_owned() };
        if self.is_gone(pipeline, id).await? {
            return Err(deleted());
        }
        self.add_log(pipeline, id).await?;
        // Another node may have deleted the pipeline meanwhile, and missed the new log. So look for the
        // record of a deletion (a tombstone), and delete the log here.
        if self.has_tombstone(pipeline, id).await? {
            self.delete_log(pipeline, id).await?;
            return Err(deleted());
        }
        Ok(())
    }

    /// Creates a pipeline's log unless it exists, and blocks until that is done. Unlike `provision_log`, this
    /// doesn't check whether the pipeline was deleted.
    pub(crate) fn create_log(&self, pipeline: &str, id: u64) -> Result<(), Error> {
        self.block_on(async || {
            let name = log_name(self.settings(), pipeline, id);
            match self.stream_info::<IgnoredAny>("create the log", &name).await? {
                Some(_) => Ok(()),
                None => self.add_log(pipeline, id).await,
            }
        })
    }

    pub(crate) fn remove_log(&self, pipeline: &str, id: u64) -> Result<(), Error> {
        self.block_on(async || self.delete_log(pipeline, id).await)
    }

    /// Repairs the settings of the JetStream streams that this cluster uses: the list of pipelines, and the
    /// log of each `(name, id)` in `pipelines`. Returns one warning for each problem that remains, even if
    /// several streams have that problem.
    pub(crate) fn check_streams(&self, pipelines: &[(String, u64)]) -> Vec<String> {
        let settings = self.settings();
        // Any size limit will do for the list.
        let list =
            Expected { title: "the list of pipelines".to_owned(), name: list_name(settings), min_limit: 0 };
        let logs = pipelines.iter().map(|(name, id)| Expected {
            title: format!("the log of `{name}`"),
            name: log_name(settings, name, *id),
            min_limit: self.keep_bytes(),
        });
        let list_and_logs = [list].into_iter().chain(logs);
        let checks = stream::iter(list_and_logs).map(|expected| async move {
            let cause = self.check_stream(&expected.name, expected.min_limit).await?;
            Some(Problem { title: expected.title, cause })
        });
        let problems: Vec<Option<Problem>> =
            self.block_on(async || checks.buffered(PARALLEL_REQUESTS).collect().await);
        warn_once_per_cause(problems.into_iter().flatten())
    }

    /// Checks a stream's replica count, its size limit (at least `min_limit`), and that its replicas are
    /// online. Makes at most one repair. Returns what is still wrong, or `None` if nothing is known to be
    /// wrong.
    async fn check_stream(&self, name: &str, min_limit: i64) -> Option<String> {
        let Ok(Some(mut info)) = self.stream_info::<Value>("check a stream", name).await else {
            // A missing or unresponsive stream is reported by the code that uses it.
            return None;
        };
        let configured = info["config"]["num_replicas"].as_u64()? as usize;
        let wanted = self.replicas();
        let config = &mut info["config"];
        if configured < wanted {
            config["num_replicas"] = wanted.into();
            let failure = self.update_stream("add replicas", name, config).await.err();
            return failure.map(|error| format!("NATS keeps {configured} of {wanted} replicas; {error}"));
        }
        if has_limit_below(config, min_limit) {
            config["max_bytes"] = min_limit.into();
            let failure = self.update_stream("enlarge it to `keep`", name, config).await.err();
            return failure.map(|error| error.to_string());
        }
        describe_offline_replicas(&info, wanted)
    }

    /// Creates the stream for a pipeline's log, unless it exists.
    async fn add_log(&self, pipeline: &str, id: u64) -> Result<(), Error> {
        const ACTION: &str = "create the log";
        let settings = self.settings();
        let config = Config {
            name: log_name(settings, pipeline, id),
            description: Some(format!("the replicated pipeline `{pipeline}`")),
            subjects: vec![log_subject(settings, pipeline, id)],
            max_bytes: self.keep_bytes(),
            storage: StorageType::File,
            num_replicas: self.replicas(),
            allow_direct: true,
            deny_delete: true,
            ..Config::default()
        };
        // `add_stream` fails if there is no response. The response itself may be an error from JetStream.
        let response = self.add_stream(ACTION, &config).await?;
        response.map_err(|error| convert_api_error(ACTION, &error))
    }

    /// Creates the pipeline list as a key-value bucket, which is a stream with one subject for each key.
    ///
    /// This spells out a bucket's settings, because the NATS client's own function for creating a bucket
    /// hides the cause of a failure.
    pub(crate) async fn add_list(&self) -> Result<(), Error> {
        const ACTION: &str = "create the list of pipelines";
        let mut config = Config {
            name: list_name(self.settings()),
            description: Some("the replicated pipelines of a disruptor cluster".to_owned()),
            subjects: vec![list_subject(self.settings(), ">")],
            max_messages_per_subject: 1,
            discard: DiscardPolicy::New,
            storage: StorageType::File,
            num_replicas: self.replicas(),
            allow_rollup: true,
            allow_direct: true,
            deny_delete: true,
            ..Config::default()
        };
        let mut response = self.add_stream(ACTION, &config).await?;
        if response.as_ref().is_err_and(|error| error.error_code() == ErrorCode::STREAM_MAX_BYTES_REQUIRED) {
            // This NATS account requires a size limit for each stream, so try again with one. Ask for no more
            // than `keep_bytes`, which the account must allow anyway for the pipelines' logs.
            config.max_bytes = LIST_BYTES.min(self.keep_bytes());
            response = self.add_stream(ACTION, &config).await?;
        }
        response.map_err(|error| convert_api_error(ACTION, &error))
    }

    /// Creates a stream, unless it exists. The inner error is JetStream's error response.
    async fn add_stream(
        &self,
        action: &'static str,
        config: &Config,
    ) -> Result<Result<(), async_nats::jetstream::Error>, Error> {
        let subject = format!("STREAM.CREATE.{}", config.name);
        Ok(match self.call_api::<IgnoredAny>(action, subject, config).await? {
            // Another node has created the stream first, with different settings. That stream will do.
            Err(error) if error.error_code() == ErrorCode::STREAM_NAME_EXIST => Ok(()),
            response => response.map(drop),
        })
    }

    /// Changes a stream's settings. They are passed as JSON, to preserve fields that the client doesn't know.
    async fn update_stream(&self, action: &'static str, name: &str, config: &Value) -> Result<(), Error> {
        let response = self.call_api::<IgnoredAny>(action, format!("STREAM.UPDATE.{name}"), config).await?;
        response.map(drop).map_err(|error| convert_api_error(action, &error))
    }

    pub(crate) async fn delete_log(&self, pipeline: &str, id: u64) -> Result<(), Error> {
        const ACTION: &str = "remove the log";
        let subject = format!("STREAM.DELETE.{}", log_name(self.settings(), pipeline, id));
        match self.call_api::<IgnoredAny>(ACTION, subject, &serde_json::json!({})).await? {
            Err(error) if error.error_code() != ErrorCode::STREAM_NOT_FOUND => {
                Err(convert_api_error(ACTION, &error))
            }
            _ => Ok(()),
        }
    }

    fn keep_bytes(&self) -> i64 {
        i64::try_from(self.settings().keep).unwrap_or(i64::MAX)
    }
}

/// Whether a stream's settings limit its size to less than `bytes`. A negative size means no limit.
fn has_limit_below(config: &Value, bytes: i64) -> bool {
    config["max_bytes"].as_i64().is_some_and(|limit| (0..bytes).contains(&limit))
}

/// Returns one warning for each cause, which names the first stream with that cause and counts the others.
fn warn_once_per_cause(problems: impl Iterator<Item = Problem>) -> Vec<String> {
    let mut titles_by_cause = BTreeMap::<String, Vec<String>>::new();
    for Problem { title, cause } in problems {
        titles_by_cause.entry(cause).or_default().push(title);
    }
    let warning = |(cause, titles): (String, Vec<String>)| match titles.len() {
        1 => format!("{}: {cause}", titles[0]),
        count => format!("{} and {} more: {cause}", titles[0], count - 1),
    };
    titles_by_cause.into_iter().map(warning).collect()
}

/// Returns a warning if a stream's `info` shows that fewer than `wanted` of its replicas are online.
fn describe_offline_replicas(info: &Value, wanted: usize) -> Option<String> {
    let online_others = match info["cluster"]["replicas"].as_array() {
        Some(others) => others.iter().filter(|other| is_online(other)).count(),
        None => 0,
    };
    // NATS doesn't list the replica that has responded, which is online too.
    let online = online_others + 1;
    if online >= wanted {
        return None;
    }
    Some(format!(
        "{online} of {wanted} replicas in NATS are online; start the missing nats-server, or add a new \
         nats-server and remove the lost server from JetStream's peers"
    ))
}

/// Whether this NATS replica is in contact with the stream's leader.
fn is_online(replica: &Value) -> bool {
    if replica["offline"] == true {
        return false;
    }
    // `active` is the time since the replica was last heard from.
    let silent_nanos = replica["active"].as_u64().unwrap_or(0);
    if silent_nanos == 0 {
        // 0 can mean either "just now" or "never". So rely on `current`, which says whether the replica is up
        // to date.
        return replica["current"] == true;
    }
    // NATS is slow to mark a killed server as offline, so a long silence counts as offline too.
    silent_nanos < SILENCE_NANOS
}

/// Returns the name of a pipeline's log in JetStream.
pub(crate) fn log_name(settings: &Settings, pipeline: &str, id: u64) -> String {
    format!("disruptor-{}-{pipeline}-{id}", settings.cluster)
}

/// Returns the subject of the records in a pipeline's log.
pub(crate) fn log_subject(settings: &Settings, pipeline: &str, id: u64) -> String {
    format!("disruptor.{}.{pipeline}.log.{id}", settings.cluster)
}

/// Returns the name of the JetStream stream that stores the list of pipelines, which is a key-value bucket.
pub(crate) fn list_name(settings: &Settings) -> String {
    format!("KV_disruptor-{}", settings.cluster)
}

/// Returns the subject of a key in the bucket that holds the list of pipelines.
pub(crate) fn list_subject(settings: &Settings, key: &str) -> String {
    format!("$KV.disruptor-{}.{key}", settings.cluster)
}
