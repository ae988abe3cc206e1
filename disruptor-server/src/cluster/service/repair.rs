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
use disruptor_engine::BoxError;

use crate::cluster::{Cluster, POLL_INTERVAL, describe};
use crate::pipeline::read_definition;
use crate::pipelines::Hosted;
use crate::services::{LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::{lock, log};

/// How often a replica with damaged or outdated outputs asks for better ones.
pub(super) const DONOR_INTERVAL: Duration = Duration::from_secs(1);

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
    closed: Option<Definition>,
    /// When `find_cure` last asked the other servers.
    asked_for_donor: Option<Instant>,
}

impl Repairer {
    pub(super) fn new(host: Arc<ServiceHost>) -> Self {
        Self { host, closed: None, asked_for_donor: None }
    }

    /// Asks the other servers whether they can supply the damaged outputs, and returns how to repair them.
    /// `damaged` is the damaged file, or empty if that is unknown. Returns `None` if no server can help, if
    /// the servers were already asked within `DONOR_INTERVAL`, or if this server has no replica of the
    /// service's log.
    pub(super) fn find_cure(&mut self, cluster: &Cluster, damaged: &Path) -> Option<Cure> {
        let service = &self.host.name;
        if self.asked_for_donor.is_some_and(|at| at.elapsed() < DONOR_INTERVAL) || !cluster.has(service) {
            return None;
        }
        self.asked_for_donor = Some(Instant::now());
        if cluster.can_fill_outputs(service, damaged) {
            return Some(Cure::FillGap);
        }
        if cluster.has_other_outputs(service) { Some(Cure::Replace) } else { None }
    }

    /// Closes the damaged outputs, applies `cure`, and opens them again. `outputs` is `None` if they are too
    /// damaged to open. `damaged` is as in `find_cure`. The repair is added to the cluster's `repairs`, even
    /// if the outputs then fail to open.
    pub(super) fn repair(
        &mut self,
        cluster: &Cluster,
        outputs: Option<Arc<Hosted>>,
        damaged: &Path,
        cure: Cure,
    ) -> Result<(), BoxError> {
        let name = outputs_name(&self.host.name);
        tracing::debug!(pipeline = name, ?cure, "repairing damaged outputs");
        let one_at_a_time = cluster.pipelines.lock_changes();
        let is_closed = match outputs {
            Some(outputs) => self.close(cluster, outputs)?,
            None => self.mark_closed(cluster, &name)?,
        };
        if !is_closed {
            // Another thread has opened the outputs anew, or the server has stopped. A later turn, if there
            // is one, examines the outputs again.
            return Ok(());
        }
        let report = match cure {
            Cure::FillGap => cluster.fill_outputs(&self.host.name, damaged)?,
            Cure::Replace => {
                let aside = move_aside(&cluster.pipelines.stream_directory(&name))?;
                format!("its stream was damaged, and is fetched again; the old one is in {}", aside.display())
            }
        };
        // `reopen` takes the change lock itself.
        drop(one_at_a_time);
        let reopened = self.reopen(cluster);
        lock(&cluster.state).repairs.entry(name).or_default().push(report);
        reopened
    }

    /// Moves the outputs stream aside, or removes it if it is empty, and opens a new one. Later turns fill
    /// the new stream from another server, and by replaying the log. `reason` is for the server's log.
    pub(super) fn replace(
        &mut self,
        cluster: &Cluster,
        outputs: Arc<Hosted>,
        reason: &str,
    ) -> Result<(), BoxError> {
        let one_at_a_time = cluster.pipelines.lock_changes();
        let name = outputs_name(&self.host.name);
        tracing::debug!(pipeline = name, reason, "replacing the outputs");
        let stream = outputs.pipeline.stream().clone();
        let directory = stream.directory().to_owned();
        // A damaged stream may fail to return its first sequence. It then doesn't count as empty, and is
        // kept.
        let first = stream.first_sequence().ok();
        if !self.close(cluster, outputs)? {
            // Another thread has opened the outputs anew, or the server has stopped.
            return Ok(());
        }
        // The service can write outputs until the stream is closed, so read the stream's end only now.
        let is_empty = Some(stream.next_sequence()) == first;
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
        drop(one_at_a_time);
        self.reopen(cluster)
    }

    /// Detaches the service from its outputs, and marks them as unchecked. The service then doesn't use the
    /// reopened outputs until the keeper has checked them.
    fn withdraw_outputs(&self) {
        self.host.replica.set_outputs(OutputsState::Unchecked);
        // Despite the method's name, this moves the log's state back, which detaches the service. The log
        // stays `Restored` until the keeper has checked the outputs.
        self.host.advance_log(LogState::Usable, LogState::Restored);
    }

    /// Closes the outputs until the next [`reopen`](Self::reopen). The caller holds the change lock. Returns
    /// false, and closes nothing, if `outputs` is no longer the open pipeline of that name: it was reopened
    /// with a new definition in the meantime, or the server has stopped.
    fn close(&mut self, cluster: &Cluster, outputs: Arc<Hosted>) -> Result<bool, BoxError> {
        assert!(self.closed.is_none(), "each turn reopens the outputs before it may close them again");
        let definition = outputs.pipeline.spec().clone();
        let weak_outputs = Arc::downgrade(&outputs);
        let is_current = cluster.pipelines.get(&definition.name).is_some_and(|it| Arc::ptr_eq(&it, &outputs));
        if !is_current {
            return Ok(false);
        }
        self.withdraw_outputs();
        cluster.pipelines.close_local(outputs, CLOSE_TIMEOUT).map_err(|it| describe(&it.problems()))?;
        self.closed = Some(definition);
        wait_until_released(&weak_outputs);
        Ok(true)
    }

    /// Like `close`, for the outputs `name` that were too damaged to open. There is nothing to close, so this
    /// only reads their definition from the disk, for `reopen`, and detaches the service. Returns false if
    /// another thread has opened the outputs meanwhile. The next turn then examines them.
    fn mark_closed(&mut self, cluster: &Cluster, name: &str) -> Result<bool, BoxError> {
        if cluster.pipelines.get(name).is_some() {
            return Ok(false);
        }
        let definition = read_definition(&cluster.pipelines.directory().join(name));
        self.closed = Some(definition.map_err(|it| describe(&it))?);
        self.withdraw_outputs();
        Ok(true)
    }

    /// Whether a repair has closed the outputs, and they haven't been opened since.
    pub(super) fn has_closed_outputs(&self) -> bool {
        self.closed.is_some()
    }

    /// Opens the outputs again, if a repair has closed them. After an error they still count as closed, so
    /// the next call tries again.
    pub(super) fn reopen(&mut self, cluster: &Cluster) -> Result<(), BoxError> {
        if let Some(definition) = &self.closed {
            let _one_at_a_time = cluster.pipelines.lock_changes();
            // There is nothing to open if the server is stopping, or if another thread has opened them.
            if cluster.ensure_running().is_ok() && cluster.pipelines.get(&definition.name).is_none() {
                cluster.pipelines.reopen_repaired(definition).map_err(|problems| describe(&problems))?;
            }
            self.closed = None;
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
