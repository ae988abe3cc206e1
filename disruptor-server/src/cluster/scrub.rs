//! What the observer's scrub needs from the cluster, besides the comparison of events in `compare`.
//!
//! A replica's *record* is the file with what this server knows about the pipeline. *The list* is the
//! cluster's shared list of pipelines. In each *round*, this server makes its replicas match the list.

use disruptor_cluster::replication::Details;
use disruptor_engine::Scrub;

use super::Cluster;
use super::disk::Record;
use crate::util::lock;

impl Cluster {
    /// Checks a replica's files for damage, except those of its stream, which is scrubbed separately.
    pub(crate) fn scrub_replica_files(&self, pipeline: &str) {
        // The replication checks and repairs its own files in the background.
        self.with_replication(pipeline, |replication| replication.scrub());
        if Record::read_file(&self.pipelines.directory().join(pipeline)).is_none()
            && let Some(replica) = lock(&self.replicas).get_mut(pipeline)
        {
            // The file with the replica's `Record` is damaged or missing. Mark the record as unsaved, so that
            // `save_changed_records` writes it again.
            replica.saved = None;
        }
    }

    /// Returns a description of each repair of this pipeline since the last call. Only the outputs of a
    /// service have such repairs, so the result is empty for any other pipeline.
    pub(crate) fn take_repairs(&self, pipeline: &str) -> Vec<String> {
        lock(&self.state).repairs.remove(pipeline).unwrap_or_default()
    }

    /// Begins a check of this server's replica of the cluster's list of pipelines.
    ///
    /// The caller must run the returned `Scrub`, which checks the stream that stores the list. The replica's
    /// other files are checked in the background. Returns `None` while the replica is closed.
    pub(crate) fn scrub_list(&self) -> Option<Scrub> {
        self.raft.scrub_list()
    }

    /// Returns the state of this server's replica of the list, or `None` once it has left.
    pub(crate) fn list_details(&self) -> Option<Details> {
        self.raft.list_details()
    }
}
