//! Starts and stops a pipeline's stages and inputs, and remembers whether an operator has stopped the stages.
//!
//! The lock `switch` is held from reading or saving the note until the stages are started or stopped, so that
//! the note matches their state.

use std::time::Duration;

use disruptor_engine::{Error, system};

use super::Pipeline;
use crate::services::Link;
use crate::util::lock;

/// The name of the note that records whether an operator has stopped the stages, and the note's value when
/// they are stopped.
pub(crate) const STAGES_NOTE: &str = "stages";
pub(crate) const STOPPED: &[u8] = b"stopped";

impl Pipeline {
    /// Starts the inputs, and any stages that aren't running. [`new`](Self::new) already starts the stages.
    pub fn start(&self) {
        // The inputs start only once, so this does nothing if they were started before.
        self.inputs.start(&self.stream);
        self.stages.start(&self.stream);
    }

    /// Stops all stages, and waits up to `limit` for them to finish. Clients can still publish and read.
    /// Returns the names of the stages that are still handling an event.
    pub fn stop(&self, limit: Duration) -> Vec<String> {
        self.stages.stop(limit)
    }

    /// Puts the pipeline to work, for example when this server becomes its leader. This starts the inputs. It
    /// also starts the stages, unless an operator has stopped them or they run on another server.
    pub(crate) fn resume(&self) {
        let _switch = lock(&self.switch);
        if let Some(link) = &self.link {
            // If the pipeline is the service's log, this lets the service accept calls.
            link.lead();
        }
        self.inputs.start(&self.stream);
        if !self.runs_stages() {
            return;
        }
        match self.has_operator_stopped() {
            Ok(true) => {}
            Ok(false) => self.stages.start(&self.stream),
            // The operator's choice can't be read. Mark the start as failed, so that the stages' status shows
            // the error and `retry_failed_starts` tries again.
            Err(error) => self.stages.fail_start(&self.stream, &system::explain(&error)),
        }
    }

    /// Tries again to start the stages that couldn't be started, as on a full disk. Once a stage has started,
    /// its supervisor retries its failures.
    pub(crate) fn retry_failed_starts(&self) {
        if !self.stages.any_awaits_retry() {
            return;
        }
        // Don't wait for `switch`, which an operator's stop can hold for a long time. This method is called
        // periodically, so a later call retries.
        let Ok(_switch) = self.switch.try_lock() else { return };
        match self.has_operator_stopped() {
            // `stop` ends the retries.
            Ok(true) => drop(self.stages.stop(Duration::ZERO)),
            Ok(false) => self.stages.retry_starts(&self.stream),
            // The operator's choice can't be read, so the stages stay failed until the next call. Their
            // status already shows an error.
            Err(_) => {}
        }
    }

    /// Returns false for a service's outputs while another server leads the service.
    pub(crate) fn runs_stages(&self) -> bool {
        self.link.as_ref().is_none_or(Link::runs_stages)
    }

    /// Starts the stages on an operator's request. The choice persists across restarts and failovers.
    pub(crate) fn start_and_save(&self) -> Result<(), Error> {
        let _switch = lock(&self.switch);
        if self.is_stop_saved() {
            self.stream.save_note(STAGES_NOTE, b"running")?;
        }
        // Let the stages that have crashed the process try again.
        self.crashes.lift_halts_and_pauses();
        self.start();
        Ok(())
    }

    /// Stops the stages on an operator's request. The choice persists across restarts and failovers. Returns
    /// the names of the stages that are still busy after `limit`.
    pub(crate) fn stop_and_save(&self, limit: Duration) -> Result<Vec<String>, Error> {
        let _switch = lock(&self.switch);
        let saved = self.stream.save_note(STAGES_NOTE, STOPPED);
        // Stop the stages even if the choice couldn't be saved, because they may be what is filling the disk.
        let busy = self.stop(limit);
        saved.map(|()| busy)
    }

    /// Whether the stages are stopped.
    pub(super) fn is_stopped(&self) -> bool {
        match self.stages.are_all_told_to_stop() {
            Some(is_stopped) if self.runs_stages() => is_stopped,
            // The stages were never started on this server, as on a standby, or they run on another server.
            // So go by the operator's choice, which is saved in the stream.
            _ => self.is_stop_saved(),
        }
    }

    /// Whether the note says that an operator has stopped the stages. An unreadable note counts as a stop.
    fn is_stop_saved(&self) -> bool {
        self.has_operator_stopped().unwrap_or(true)
    }

    /// Returns whether an operator has stopped the stages, as the note says.
    fn has_operator_stopped(&self) -> Result<bool, Error> {
        match self.stream.note(STAGES_NOTE) {
            Ok(note) => Ok(note.as_deref() == Some(STOPPED)),
            // Treat a damaged note as a stop. The operator then gets the alert about stopped stages, and
            // starting them overwrites the note.
            Err(Error::Damaged { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Applies new permissions to the inputs.
    pub(crate) fn allow_inputs(&self, kinds: &super::StageKinds) {
        self.inputs.allow(&kinds.sources, &self.stream);
    }

    /// Stops the inputs permanently, before the stream is closed or another server takes it over. If the
    /// pipeline is a service's log or outputs, this stops the service too.
    pub(crate) fn stop_inputs(&self) {
        if let Some(link) = &self.link {
            link.release();
        }
        self.inputs.stop();
    }
}
