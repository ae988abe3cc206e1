//! The replicated pipelines among a server's pipelines. The cluster owns their streams, and lends them out
//! here.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_engine::{Options, Stream};

use super::{Created, Hosted, Instance, Original, Pipelines, Result};
use crate::pipeline::{Pipeline, read_definition};

/// How long stages have to finish their current event when another server takes over.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The file in a replicated pipeline's directory that stores the pipeline's entry from the cluster's list.
pub(crate) const RECORD: &str = "declaration.json";

/// Whether the directory belongs to a replicated pipeline.
pub(crate) fn is_replica(directory: &Path) -> bool {
    directory.join(RECORD).exists() || read_definition(directory).is_ok_and(|it| it.is_replicated())
}

/// Returns `NAME` from the name `NAME.aside-TIME`, which a pipeline's directory gets when it is moved aside.
pub(crate) fn moved_aside_from(name: &str) -> Option<&str> {
    name.split_once(".aside-").map(|(pipeline, _)| pipeline)
}

/// Manages the replicated pipelines. Every change to a replicated pipeline goes through the cluster.
pub(crate) trait Replicated: Send + Sync {
    /// Whether this server has a replica of the pipeline, even one that doesn't run now.
    fn has_replica(&self, name: &str) -> bool;
    /// Whether this server has a local pipeline with this name, even one that isn't open.
    fn has_local(&self, name: &str) -> bool;
    /// Returns the definition of this server's replica, even of one that doesn't run now.
    fn replica_definition(&self, name: &str) -> Option<Definition>;
    /// Creates a replicated pipeline, unless there is one with this name.
    fn create(&self, definition: &Definition) -> Result<Created>;
    /// Like `Pipelines::change`, for a definition that is replicated.
    fn change(
        &self,
        definition: &Definition,
        original: Option<&Original>,
        limit: Duration,
    ) -> Result<Arc<Hosted>>;
    /// Fails unless the cluster can take a restored pipeline. The caller holds the change lock.
    fn check_restore(&self, definition: &Definition) -> Result;
    /// Converts a restored pipeline that is open as a local one. The caller holds the change lock.
    fn replicate_restored(&self, definition: &Definition) -> Result;
    /// Waits until the other servers act on a change, and the pipeline has a leader. The caller must not hold
    /// the change lock.
    fn complete_change(&self, name: &str) -> Result<Arc<Hosted>>;
    /// Deletes a pipeline on all servers. Returns false if the pipeline doesn't exist.
    fn delete(&self, name: &str) -> Result<bool>;
}

impl Pipelines {
    /// Sets the cluster to which the server belongs.
    pub(crate) fn set_cluster(&self, cluster: Weak<dyn Replicated>) {
        self.cluster.set(cluster).expect("a server starts once");
    }

    /// Returns the cluster to which the server belongs, or `None` if it has none or the cluster has been
    /// dropped.
    pub(super) fn cluster(&self) -> Option<Arc<dyn Replicated>> {
        self.cluster.get().and_then(Weak::upgrade)
    }

    /// Creates the directory of a replicated pipeline, and returns the options of its stream.
    pub(crate) fn prepare(&self, definition: &Definition) -> Result<Options, Vec<Problem>> {
        let options = Pipeline::stream_options(definition, &self.kinds())?;
        let directory = self.stream_directory(&definition.name);
        disruptor_engine::files::create_directories(&directory)
            .map_err(|error| vec![Problem::new(format!("cannot create {}: {error}", directory.display()))])?;
        Ok(options)
    }

    /// Makes a replica's open stream available to clients as a pipeline, without starting its stages. `id` is
    /// the pipeline's id, which all replicas share. An error is also recorded as the pipeline's failure.
    pub(crate) fn host(&self, definition: &Definition, id: u64, stream: Stream) -> Result<(), Vec<Problem>> {
        let directory = self.directory.join(&definition.name);
        let pipeline = Pipeline::with_stream(&directory, definition.clone(), &self.kinds(), stream)
            .inspect_err(|problems| self.record_failure(&definition.name, problems.clone()))?;
        self.insert(&definition.name, pipeline, Some(Instance::Replicated(id)));
        Ok(())
    }

    /// Takes a replicated pipeline away from clients, and stops its inputs and stages, so that the cluster
    /// can close the stream. Until the pipeline is hosted again, clients are asked to retry.
    pub(crate) fn release(&self, name: &str) {
        let removed = self.remove_from_open(name);
        // Requests for the pipeline get this problem until `host` clears it.
        self.record_failure(
            name,
            vec![Problem::new("another server is taking over the pipeline").help("try again")],
        );
        if let Some(hosted) = removed {
            // The cluster can close the stream only once all its handles are dropped, including the
            // publishers that `hosted` caches.
            hosted.drop_publishers();
            hosted.pipeline.stop_inputs();
            // Wait only for a limited time, so that a stuck stage can't block the handover.
            hosted.pipeline.stop(RELEASE_TIMEOUT);
        }
    }
}
