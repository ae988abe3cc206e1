//! Keeps a new leader from acting on an outdated definition.
//!
//! The list and each pipeline are replicated separately. So a server can be elected before it has applied an
//! edit, although the edit was answered. It would then run a removed stage or input from its start, or remove
//! events that the new definition keeps. None of that can be undone. So a new leader's stages, inputs and
//! retention wait until a read of the list, made after the election, shows the leader's definition. Publishing
//! doesn't wait. A later edit succeeds only once this leader has applied it.
//!
//! One confirmation lasts for the whole leadership. It is stored with the open pipeline, because a replica
//! that has led is opened again before it follows or leads.

use std::sync::{Arc, Weak};

use crate::cluster::clocks::{Verdict, WRONG_CLOCK};
use crate::cluster::{Cluster, one_line};
use crate::pipelines::Hosted;

const CLOSED: &str = "this server no longer leads the pipeline";

impl Cluster {
    /// Fails unless this server has found its definition of the pipeline in the list, since it began to lead
    /// the pipeline. The first success may wait for the other servers.
    pub(in crate::cluster) fn confirm_definition(&self, name: &str) -> Result<(), String> {
        if !self.has_replica(name) {
            return Ok(());
        }
        let hosted = self.open_replica(name)?;
        if hosted.is_definition_confirmed() {
            return Ok(());
        }
        // A strong reference would keep the replica from closing during the waits below.
        let opened_before = Arc::downgrade(&hosted);
        drop(hosted);

        self.confirm_lead(name).map_err(|error| error.to_string())?;
        let list = self.read_list(Some(name)).map_err(|refusal| {
            format!("a new leader must first check its definition: {}", one_line(&refusal.problems()))
        })?;
        if self.is_behind(name, &list) {
            return Err("this server hasn't applied the latest change of the pipeline yet".to_owned());
        }
        self.clocks.read_missing();
        if self.clocks.verdict() == Verdict::Wrong {
            return Err(format!("this server may not lead: {WRONG_CLOCK}"));
        }
        // `is_behind` looks at the replica's record. A change updates that only after it has closed the
        // pipeline, so the record belongs to `opened_before` if that is still open.
        let hosted = self.open_replica(name)?;
        if !Weak::ptr_eq(&opened_before, &Arc::downgrade(&hosted)) {
            return Err(CLOSED.to_owned());
        }
        tracing::debug!(pipeline = name, "the list confirms the leader's definition");
        hosted.confirm_definition();
        Ok(())
    }

    /// Confirms the definitions of all pipelines that this server leads. Stages and inputs ask for that at
    /// once, but a pipeline without them needs this call for its retention.
    pub(super) fn confirm_led_definitions(&self) {
        for name in self.replica_names() {
            if self.leads(&name)
                && let Err(reason) = self.confirm_definition(&name)
            {
                // The next round tries again. It also reports an unreadable list, and applies a change.
                tracing::debug!(pipeline = name, reason, "the leader's definition is unconfirmed");
            }
        }
    }

    fn open_replica(&self, name: &str) -> Result<Arc<Hosted>, String> {
        self.pipelines.get(name).ok_or_else(|| CLOSED.to_owned())
    }
}
