//! Mends or replaces the outputs of a service.
//!
//! The *outputs* are the pipeline `NAME-outputs`. The *keeper*, in `keeper.rs`, checks them in a loop, and
//! calls the `Repairer`. A *turn* is one pass of that loop. The *change lock* keeps other threads from
//! creating, changing or deleting pipelines.
//!
//! Mending and replacing both need the outputs closed, so each takes the change lock, closes the pipeline,
//! changes its files, and opens it again. If a step fails, the pipeline stays closed until
//! [`Repairer::reopen`] succeeds, and is repaired again if it is still damaged. Outputs are never erased: a
//! stream that has any is moved aside.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fs, thread};

use disruptor_api::Definition;
use disruptor_cluster::replication::move_aside;

use super::Result;
use crate::cluster::{Cluster, POLL_INTERVAL, one_line};
use crate::pipeline::read_definition;
use crate::pipelines::Hosted;
use crate::services::{LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::{lock, log};

/// How often a replica with damaged or outdated outputs asks for better ones.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long stages and readers have to release outputs that are being replaced.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How damaged outputs are repaired.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Cure {
    /// Fetch only the lost outputs from other servers. This discards nothing, so it works even if all servers
    /// have damage.
    FillGap,
    /// Move the whole stream aside. Later turns fill a new one from another server.
    Replace,
}

pub(super) struct Repairer {
    host: Arc<ServiceHost>,
    /// The definition of the outputs pipeline while its stream is being replaced.
    closed_definition: Option<Definition>,
    /// When `find_cure` last asked the other servers.
    asked_peers_at: Option<Instant>,
}

impl Repairer {
    pub(super) fn new(host: Arc<ServiceHost>) -> Self {
        Self { host, closed_definition: None, asked_peers_at: None }
    }

    /// Asks the other servers whether they have copies of this server's damaged outputs, at most once per
    /// `RECHECK_INTERVAL`. Returns how to repair the outputs, or `None` if no repair is possible now.
    ///
    /// `damaged_file` is a hint where to look for the damage, and may be an empty path.
    pub(super) fn find_cure(&mut self, cluster: &Cluster, damaged_file: &Path) -> Option<Cure> {
        let service = &self.host.name;
        let has_asked_recently = self.asked_peers_at.is_some_and(|at| at.elapsed() < RECHECK_INTERVAL);
        if has_asked_recently {
            return None;
        }
        if !cluster.has_replica(service) {
            return None;
        }
        self.asked_peers_at = Some(Instant::now());
        if cluster.can_fill_outputs(service, damaged_file) {
            return Some(Cure::FillGap);
        }
        if cluster.peer_offers_outputs(service) { Some(Cure::Replace) } else { None }
    }

    /// Closes the damaged outputs, applies `cure`, and opens them again. A report of the repair is added to
    /// the cluster's `repairs`, even if the outputs then fail to open.
    ///
    /// `outputs` is `None` if the outputs are too damaged to open. `damaged_file` is a hint where to look for
    /// the damage, and may be an empty path.
    pub(super) fn repair(
        &mut self,
        cluster: &Cluster,
        outputs: Option<Arc<Hosted>>,
        damaged_file: &Path,
        cure: Cure,
    ) -> Result {
        let name = outputs_name(&self.host.name);
        tracing::debug!(pipeline = name, ?cure, "repairing damaged outputs");
        let change_lock = cluster.pipelines.lock_changes();
        let is_closed = match outputs {
            Some(outputs) => self.close_if_current(cluster, outputs)?,
            None => self.prepare_unopened(cluster, &name)?,
        };
        if !is_closed {
            // Another thread has reopened the outputs, or the server has stopped. If the server still runs,
            // the caller checks the outputs again later.
            return Ok(());
        }
        let report = match cure {
            Cure::FillGap => cluster.fill_outputs(&self.host.name, damaged_file)?,
            Cure::Replace => {
                let aside = move_aside(&cluster.pipelines.stream_directory(&name))?;
                format!("its stream was damaged, and is fetched again; the old one is in {}", aside.display())
            }
        };
        // `reopen` takes the change lock itself.
        drop(change_lock);
        let reopened = self.reopen(cluster);
        lock(&cluster.state).repairs.entry(name).or_default().push(report);
        reopened
    }

    /// Replaces the stream of a service's outputs with an empty one. The old stream is moved aside (renamed),
    /// and is removed only if it has no events. The new stream is filled later, from another server and by
    /// replaying the service's log. `reason` appears in the message for the operator.
    pub(super) fn replace(&mut self, cluster: &Cluster, outputs: Arc<Hosted>, reason: &str) -> Result {
        let change_lock = cluster.pipelines.lock_changes();
        let name = outputs_name(&self.host.name);
        tracing::debug!(pipeline = name, reason, "replacing the outputs");
        let stream = outputs.pipeline.stream().clone();
        let directory = stream.directory().to_owned();
        // If damage makes `first` unreadable, the stream may have events, so `is_empty` below is false.
        let first = stream.first_sequence().ok();
        let is_closed = self.close_if_current(cluster, outputs)?;
        if !is_closed {
            // Another thread has reopened the outputs, or the server has stopped.
            return Ok(());
        }
        // The service can write outputs until the stream is closed, so read the stream's end only now.
        let end = stream.next_sequence();
        let is_empty = first == Some(end);
        drop(stream);
        // Move even an empty stream aside before removing it. A crash during a removal in place could leave
        // half a journal, which would count as damaged.
        let aside = move_aside(&directory)?;
        if is_empty {
            fs::remove_dir_all(aside)?;
        } else {
            log(format_args!("pipeline `{name}`: moved its stream to {}, because {reason}", aside.display()));
        }
        // `reopen` takes the change lock itself.
        drop(change_lock);
        self.reopen(cluster)
    }

    /// Stops the service from using its outputs, even after they are reopened, until the `Keeper` has checked
    /// that they match the service's log.
    fn detach_service(&self) {
        self.host.replica.set_outputs(OutputsState::Unchecked);
        // The service runs only while its log is `Usable`. So change that state back to `Restored`, which
        // means that the log is complete but the outputs haven't been checked against it.
        self.host.change_log_state(LogState::Usable, LogState::Restored);
    }

    /// Closes the outputs until the next [`reopen`](Self::reopen). The caller holds the lock from
    /// `lock_changes`.
    ///
    /// Returns false, and closes nothing, if `outputs` is no longer the open pipeline of that name. That
    /// happens if the pipeline was reopened with a new definition, or if the server has stopped.
    fn close_if_current(&mut self, cluster: &Cluster, outputs: Arc<Hosted>) -> Result<bool> {
        assert!(!self.has_closed_outputs(), "each turn reopens the outputs before it may close them again");
        let definition = outputs.pipeline.spec().clone();
        let weak_outputs = Arc::downgrade(&outputs);
        let is_current = cluster.pipelines.get(&definition.name).is_some_and(|it| Arc::ptr_eq(&it, &outputs));
        if !is_current {
            return Ok(false);
        }
        self.detach_service();
        cluster.pipelines.close_local(outputs, CLOSE_TIMEOUT).map_err(|it| one_line(&it.problems()))?;
        self.closed_definition = Some(definition);
        wait_until_released(&weak_outputs);
        Ok(true)
    }

    /// Prepares the repair of the outputs pipeline `name`, which was too damaged to open. Stores its
    /// definition for `reopen`, and stops the service from using the outputs.
    ///
    /// Returns whether the repair can go ahead. It can't if another thread has opened the pipeline meanwhile.
    fn prepare_unopened(&mut self, cluster: &Cluster, name: &str) -> Result<bool> {
        if cluster.pipelines.get(name).is_some() {
            return Ok(false);
        }
        let definition = read_definition(&cluster.pipelines.directory().join(name));
        self.closed_definition = Some(definition.map_err(|it| one_line(&it))?);
        self.detach_service();
        Ok(true)
    }

    /// Whether a repair has closed the outputs, and they haven't been opened since.
    pub(super) fn has_closed_outputs(&self) -> bool {
        self.closed_definition.is_some()
    }

    /// Opens the outputs again, if a repair has closed them. After an error they still count as closed, so
    /// the next call tries again.
    pub(super) fn reopen(&mut self, cluster: &Cluster) -> Result {
        if let Some(definition) = &self.closed_definition {
            let _change_lock = cluster.pipelines.lock_changes();
            // There is nothing to open if the server is stopping, or if another thread has opened them.
            if cluster.ensure_running().is_ok() && cluster.pipelines.get(&definition.name).is_none() {
                cluster.pipelines.reopen_repaired(definition).map_err(|problems| one_line(&problems))?;
            }
            self.closed_definition = None;
        }
        Ok(())
    }
}

/// Waits up to `CLOSE_TIMEOUT` until no stage or reader holds the outputs any more.
fn wait_until_released(outputs: &Weak<Hosted>) {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    while outputs.strong_count() > 0 && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
}
