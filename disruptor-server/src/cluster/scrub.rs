//! What the observer's scrub needs from the cluster, besides the comparison of events in `compare`.

use disruptor_cluster::replication::Details;
use disruptor_engine::Scrub;

use super::Cluster;
use super::disk::Record;
use crate::util::lock;

impl Cluster {
    /// Makes a replica check the files beside its stream, and has a damaged record written again.
    pub(crate) fn scrub(&self, pipeline: &str) {
        self.with_replication(pipeline, |replication| replication.scrub());
        if Record::stored(&self.pipelines.directory().join(pipeline)).is_none()
            && let Some(replica) = lock(&self.replicas).get_mut(pipeline)
        {
            // The next round writes every record that isn't known to be saved.
            replica.saved = None;
        }
    }

    /// Returns what was repaired in these outputs since the last call.
    pub(crate) fn take_repairs(&self, pipeline: &str) -> Vec<String> {
        lock(&self.state).repairs.remove(pipeline).unwrap_or_default()
    }

    pub(crate) fn scrub_list(&self) -> Option<Scrub> {
        self.backend().scrub_list()
    }

    pub(crate) fn list_details(&self) -> Option<Details> {
        self.backend().list_details()
    }
}
