//! Creates the JetStream streams that hold the logs, and keeps their settings right.

use async_nats::jetstream::stream::{Config, StorageType, Stream};

use crate::{Cluster, Error, Settings};

impl Cluster {
    /// Opens the log of a pipeline, or creates it.
    pub(crate) async fn provision_log(&self, pipeline: &str, id: u64) -> Result<Stream, Error> {
        let (context, settings) = (self.context(), self.settings());
        let config = Config {
            name: log_name(settings, pipeline, id),
            description: Some(format!("the replicated pipeline `{pipeline}`")),
            subjects: vec![log_subject(settings, pipeline, id)],
            max_bytes: i64::try_from(settings.keep).unwrap_or(i64::MAX),
            storage: StorageType::File,
            num_replicas: self.replicas(),
            allow_direct: true,
            deny_delete: true,
            ..Config::default()
        };
        let stream = match context.get_stream(&config.name).await {
            // Only upwards, so that nodes with different settings don't take turns at removing records.
            Ok(stream) if (0..config.max_bytes).contains(&stream.cached_info().config.max_bytes) => {
                let larger = Config { max_bytes: config.max_bytes, ..stream.cached_info().config.clone() };
                let enlarged = context.update_stream(larger).await;
                enlarged.map_err(|error| Error::nats("enlarge the log to `keep`", error))?;
                stream
            }
            Ok(stream) => stream,
            Err(_) => context
                .get_or_create_stream(config)
                .await
                .map_err(|error| Error::nats("open the log", error))?,
        };
        Ok(stream)
    }
}

/// Returns the name of a pipeline's log in JetStream.
pub(crate) fn log_name(settings: &Settings, pipeline: &str, id: u64) -> String {
    format!("disruptor-{}-{pipeline}-{id}", settings.cluster)
}

/// Returns the subject of its records.
pub(crate) fn log_subject(settings: &Settings, pipeline: &str, id: u64) -> String {
    format!("disruptor.{}.{pipeline}.log.{id}", settings.cluster)
}
