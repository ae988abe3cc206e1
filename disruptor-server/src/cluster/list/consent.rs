//! Asks the other servers whether they can run a definition, before the cluster's list gets it.
//!
//! Servers can differ in what they `allow`, in their custom stages, and in their local pipelines. A server
//! that can't run a definition closes its replica, so the pipeline would stop if a majority couldn't. A
//! converted or restored pipeline would run with one voter, and so without a second copy of its events.
//!
//! A request is [`wire::CHECK_DEFINITION`] and the definition, as the cluster's list stores it. The response
//! is the same byte, followed by the server's objection as text, if it has one.

use std::time::Duration;

use disruptor_api::Problem;
use disruptor_cluster::Listing;

use crate::cluster::listing::definition_of;
use crate::cluster::{Cluster, one_line, wire};
use crate::pipeline::Pipeline;
use crate::pipelines::{Refusal, Result};

const TIMEOUT: Duration = Duration::from_secs(1);

impl Cluster {
    /// Asks the pipeline's voters whether they can run the definition `text`. If this server has no running
    /// replica, the servers that respond count as the voters.
    ///
    /// Succeeds if no voter objects, or if a majority accepts it. Silence is no objection, so that edits work
    /// while a server is down.
    pub(super) fn ensure_majority_can_run(&self, name: &str, text: &str) -> Result {
        self.remove_returned_stages(name)?;
        let request = [&[wire::CHECK_DEFINITION], text.as_bytes()].concat();
        let mut responses = self.ask_connected(&request, TIMEOUT);
        let voters = match self.details(name) {
            Some(details) => details.voters,
            None => responses.keys().cloned().chain([self.node().to_owned()]).collect(),
        };
        responses.retain(|peer, _| voters.contains(peer));
        let mut objections = Vec::new();
        for (peer, response) in &responses {
            // A response is the byte `CHECK_DEFINITION`, followed by the objection, if any. An earlier
            // release responds with another first byte, which counts as no objection.
            let objection = response.strip_prefix(&[wire::CHECK_DEFINITION]).unwrap_or_default();
            if !objection.is_empty() {
                let reason = String::from_utf8_lossy(objection);
                objections.push(Problem::new(format!("`{peer}` can't run this definition: {reason}")));
            }
        }
        // This is 1 if this server is a voter, and 0 otherwise.
        let own_votes = voters.iter().filter(|voter| *voter == self.node()).count();
        let willing_voters = own_votes + responses.len() - objections.len();
        if objections.is_empty() || willing_voters > voters.len() / 2 {
            return Ok(());
        }
        Err(Refusal::Wrong(objections))
    }

    /// Tells another server why this one can't run a definition, if it can't.
    pub(in crate::cluster) fn respond_to_check_definition(&self, text: &[u8]) -> Vec<u8> {
        let listing = Listing::new(&String::from_utf8_lossy(text));
        if let Ok(definition) = definition_of(&listing) {
            // The next round of reconciliation tries again, and reports an error.
            let _ = self.remove_returned_stages(&definition.name);
        }
        let objection = self.objection_to(&listing).unwrap_or_default();
        [&[wire::CHECK_DEFINITION], objection.as_bytes()].concat()
    }

    /// Returns why this server can't run the definition in `listing`, if it can't.
    pub(in crate::cluster) fn objection_to(&self, listing: &Listing) -> Option<String> {
        let checked = definition_of(listing).and_then(|it| Pipeline::validate(&it, &self.pipelines.kinds()));
        checked.err().map(|problems| one_line(&problems))
    }
}
