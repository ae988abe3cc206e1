//! A definition takes effect as a note in its pipeline's own log.
//!
//! The list only carries an edit to the servers, so that even a pipeline that none can run can be corrected. A
//! leader writes its definition to the log before its stages, inputs and retention act on it, and an edit
//! succeeds only after that. Every later leader has that note, and so never acts on an older definition.

use std::time::Duration;

use disruptor_cluster::Listing;

use super::{ListClient, READ, later};
use crate::pipelines::Result;

const NOTE: &str = "definition";
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

impl ListClient {
    /// Fails unless the log of a pipeline that this server leads has this server's definition. A success lasts
    /// for the whole leadership, because a replica that has led is opened again.
    pub(in crate::cluster) fn confirm_definition(&self, name: &str) -> Result {
        // A change closes the pipeline before it changes the listing. So a pipeline that is opened after this
        // line has the same listing, or a later one, which is refused below.
        let Some(own) = self.replicas.listing(name) else { return Ok(()) };
        let deposed = || later("this server no longer leads the pipeline");
        let hosted = self.pipelines.get(name).ok_or_else(deposed)?;
        if hosted.is_definition_confirmed() {
            return Ok(());
        }
        self.replicas.confirm_lead(name)?;
        let clocks = &self.replicas.fitness.clocks;
        clocks.read_missing();
        if let Some(problem) = clocks.problem() {
            return Err(later(format!("this server may not lead: {problem}")));
        }
        // A move changes only the servers, and doesn't concern the log.
        let is_own =
            |it: &Listing| (it.id, it.version, &it.definition) == (own.id, own.version, &own.definition);
        if !self.replicas.listing(name).is_some_and(|it| is_own(&it)) {
            return Err(deposed());
        }
        let stream = hosted.pipeline.stream();
        let failed = |error| later(format!("the pipeline's definition can't be confirmed: {error}"));
        let note = stream.note(NOTE).map_err(failed)?;
        // A restored stream has the note of the pipeline that was backed up.
        let logged =
            note.and_then(|it| serde_json::from_slice::<Listing>(&it).ok()).filter(|it| it.id == own.id);
        if !logged.as_ref().is_some_and(is_own) {
            let behind = || later("this server hasn't applied the latest change of the pipeline yet");
            let list = self.raft.list(READ)?;
            let listed = list.get(name).filter(|it| is_own(it)).ok_or_else(behind)?;
            if let Some(logged) = logged.filter(|it| it.version > own.version) {
                // A recovery of the list has dropped this edit.
                self.raft.put_listing(name, &Listing { servers: listed.servers.clone(), ..logged }, &list)?;
                return Err(behind());
            }
            // The first definition needs no note, because there is no older one.
            if own.version > 0 {
                stream.save_note(NOTE, &serde_json::to_vec(&own).expect("it has no map")).map_err(failed)?;
            }
        }
        if own.version > 0 && !stream.wait_for_notes(COMMIT_TIMEOUT) {
            return Err(later("no majority has the pipeline's new definition yet"));
        }
        hosted.pipeline.remove_returned_stages().map_err(failed)?;
        hosted.confirm_definition();
        Ok(())
    }
}
