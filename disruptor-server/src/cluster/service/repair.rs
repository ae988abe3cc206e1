//! Closes the outputs of a service, repairs their files, and opens them again.
//!
//! If a step fails, the outputs stay closed until [`Repairer::reopen`] succeeds, and are repaired again if they
//! are still damaged. Outputs are never erased: a stream that has any is moved aside.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use disruptor_api::Definition;
use disruptor_cluster::replication::move_aside;
use disruptor_journal::tools::{Gap, Patch, Salvage};

use super::Result;
use crate::cluster::{Cluster, POLL_INTERVAL, one_line};
use crate::pipeline::read_definition;
use crate::pipelines::Hosted;
use crate::services::{LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::{lock, log};

/// How long stages and readers have to release the outputs.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const DAMAGED: &str = "it was damaged";

pub(super) enum Repair {
    /// Fetch the outputs that a gap near this file has cost.
    FillGap(PathBuf),
    /// Move the stream aside, for this reason. Later turns fill a new one.
    Replace(&'static str),
}

pub(super) struct Repairer {
    pub(super) host: Arc<ServiceHost>,
    /// The definition of the outputs while they are closed.
    pub(super) closed: Option<Definition>,
}

impl Repairer {
    fn find_gap(&self, cluster: &Cluster, near: &Path) -> Option<(Salvage, Gap)> {
        let salvage = Salvage::open(&cluster.outputs.marks(&self.host.name).outputs.join("journal")).ok()?;
        let gap = salvage.find_gap(near).ok()??;
        Some((salvage, gap))
    }

    /// Returns a repair of damaged outputs for which the other servers have the copies. `file` may be empty.
    pub(super) fn find_repair(&self, cluster: &Cluster, file: PathBuf) -> Option<Repair> {
        let service = &self.host.name;
        let can_fetch = |sequence| cluster.outputs.fetch(service, sequence).is_some();
        let lost = self.find_gap(cluster, &file).map(|(_, gap)| gap.events());
        if lost.is_some_and(|lost| lost.is_empty() || can_fetch(lost.start) && can_fetch(lost.end - 1)) {
            return Some(Repair::FillGap(file));
        }
        (!cluster.outputs.survey(service).0.is_empty()).then_some(Repair::Replace(DAMAGED))
    }

    /// `outputs` is `None` if they are too damaged to open. Does nothing if they have been reopened
    /// meanwhile.
    pub(super) fn repair(
        &mut self,
        cluster: &Cluster,
        outputs: Option<Arc<Hosted>>,
        repair: Repair,
    ) -> Result {
        let name = outputs_name(&self.host.name);
        let pipelines = &cluster.pipelines;
        let one_at_a_time = pipelines.lock_changes();
        if pipelines.get(&name).as_ref().map(Arc::as_ptr) != outputs.as_ref().map(Arc::as_ptr) {
            return Ok(());
        }
        // The service runs again only once the keeper has checked the outputs.
        self.host.replica.set_outputs(OutputsState::Unchecked);
        self.host.change_log_state(LogState::Usable, LogState::Restored);
        let mut is_empty = false;
        if let Some(outputs) = outputs {
            let definition = outputs.pipeline.spec().clone();
            let stream = outputs.pipeline.stream().clone();
            let first = stream.first_sequence().ok();
            let users = Arc::downgrade(&outputs);
            pipelines.close_local(outputs, CLOSE_TIMEOUT).map_err(|it| it.line())?;
            self.closed = Some(definition);
            let deadline = Instant::now() + CLOSE_TIMEOUT;
            while users.strong_count() > 0 && Instant::now() < deadline {
                thread::sleep(POLL_INTERVAL);
            }
            // The service could write until the stream was closed.
            is_empty = first == Some(stream.next_sequence());
        } else {
            self.closed =
                Some(read_definition(&pipelines.directory().join(&name)).map_err(|it| one_line(&it))?);
        }
        let report = match repair {
            Repair::FillGap(file) => Some(self.fill_gap(cluster, &file)?),
            Repair::Replace(reason) => {
                // Even an empty stream moves first. A crash during its removal would leave a damaged one.
                let aside = move_aside(&pipelines.stream_directory(&name))?;
                let report = format!("moved its stream to {}, because {reason}", aside.display());
                if reason == DAMAGED {
                    Some(report)
                } else if is_empty {
                    fs::remove_dir_all(aside).map(|()| None)?
                } else {
                    log(format_args!("pipeline `{name}`: {report}"));
                    None
                }
            }
        };
        drop(one_at_a_time);
        let reopened = self.reopen(cluster);
        if let Some(report) = report {
            lock(&cluster.outputs.repairs).entry(name).or_default().push(report);
        }
        reopened
    }

    /// The patch takes effect only once it is complete.
    fn fill_gap(&self, cluster: &Cluster, file: &Path) -> Result<String> {
        let (salvage, gap) = self.find_gap(cluster, file).ok_or("the gap in its outputs has gone")?;
        let lost = gap.events();
        let mut patch = Patch::begin(salvage, gap)?;
        while patch.next_sequence() < lost.end {
            let next = patch.next_sequence();
            let page = cluster.outputs.fetch(&self.host.name, next);
            let page = page.ok_or_else(|| format!("no other server has sent the output {next}"))?;
            patch.append(
                &page.iter().zip(next..lost.end).map(|(output, _)| &output[..]).collect::<Vec<_>>(),
            )?;
        }
        patch.finish()?;
        let count = lost.end - lost.start;
        Ok(format!(
            "its journal was damaged, so it has got {count} outputs again; it keeps the old file as *.cut"
        ))
    }

    /// Opens the outputs again, if a repair has closed them.
    pub(super) fn reopen(&mut self, cluster: &Cluster) -> Result {
        if let Some(definition) = &self.closed {
            let _one_at_a_time = cluster.pipelines.lock_changes();
            if cluster.replicas.ensure_running().is_ok() && cluster.pipelines.get(&definition.name).is_none()
            {
                cluster.pipelines.reopen_repaired(definition).map_err(|problems| one_line(&problems))?;
            }
            self.closed = None;
        }
        Ok(())
    }
}
