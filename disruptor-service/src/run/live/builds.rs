//! Keeps the record of the voters' builds, and makes the leader act on it.

use std::time::{Duration, Instant};

use disruptor_engine::Stream;
use disruptor_journal::Sequence;

use super::{FollowUps, Run, STOP_POLL_INTERVAL};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::sync::lock;
use crate::calls::gate::Readers;
use crate::run::checks::{is_hashed, may_be_answered_elsewhere};
use crate::run::shared::Streams;
use crate::stored::answered::Answered;
use crate::stored::builds::{Builds, NOTE};
use crate::stored::entry::Entry;
use crate::stored::source::Source;

/// How long one turn waits for the commit of the hashes.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(250);

impl<D: Declaration> Run<D> {
    /// Reads what the leader has recorded.
    pub(super) fn follow_builds(&mut self) -> Result<(), Failure> {
        let version = Some(self.log.note_version(NOTE));
        if std::mem::replace(&mut self.builds_version, version) != version {
            *lock(&self.handle.builds) = Builds::load(&self.log)?;
        }
        Ok(())
    }

    /// Returns the first replayed call that another build may have answered with another result.
    pub(super) fn first_unverified_call(&self) -> Result<Option<Sequence>, Failure> {
        if !may_be_answered_elsewhere(&self.log, self.shared.build.program)? {
            return Ok(None);
        }
        let accepted_below = lock(&self.handle.watch).accepted_below;
        let from = self.handle.ports.first_unhashed.get().max(accepted_below);
        self.log.find(from, |_, entry| matches!(entry, Entry::Call { .. }))
    }

    /// Records this leader's build and what the voters have told it. Returns true if the note has changed.
    pub(super) fn record_builds(&mut self) -> Result<bool, Failure> {
        let old = lock(&self.handle.builds).clone();
        let new = self.with_news(old.clone());
        let own = &self.shared.build;
        let refused = lock(&self.shared.current).refusals.clone();
        let readers = Readers::new::<D>(
            &own.input,
            self.shared.input_codec,
            new.input_types(),
            refused,
            self.shared.config.partition,
        );
        self.shared.gate.set_readers(readers);
        let is_mixed = new.programs().any(|program| program != own.program);
        let was_mixed = self.handle.ports.commits_hashes_first.get();
        self.handle.ports.commits_hashes_first.set(is_mixed || was_mixed);
        // Another program relies on the hashes of all answered calls as soon as the note names it.
        if is_mixed && new != old && self.handle.ports.is_live.get() && !self.commit_hashes() {
            // The voter tells its build again.
            lock(&self.shared.voters).has_news = true;
            return Ok(false);
        }
        if new != old {
            new.save(&self.log)?;
        }
        self.handle.ports.commits_hashes_first.set(is_mixed);
        let has_changed = new != old;
        *lock(&self.handle.builds) = new;
        self.shared.gate.changed.notify(usize::MAX);
        Ok(has_changed)
    }

    fn with_news(&self, mut builds: Builds) -> Builds {
        let own = &self.shared.build;
        let max_events = lock(&self.shared.current).streams.as_ref().map(Streams::max_events);
        let voters = &mut *lock(&self.shared.voters);
        voters.has_news = false;
        let mut told = std::mem::take(&mut voters.told);
        told.insert(voters.own_name.clone(), own.clone());
        if !self.log.has_quorum() {
            builds.voters.clear();
        } else if !voters.names.is_empty() {
            let mut known = |name| told.remove(name).or_else(|| builds.voters.remove(name)?);
            builds.voters = voters.names.iter().map(|name| (name.clone(), known(name))).collect();
        }
        builds.leader = Some(own.program);
        builds.max_events = max_events;
        let is_common = builds.voters.values().all(|build| build.as_ref().is_some_and(|it| it.id == own.id));
        if is_common || builds.common.is_none() {
            builds.common = Some(own.clone());
        }
        builds
    }

    /// Waits briefly until the hashes of all handled entries are committed, and returns whether they are.
    fn commit_hashes(&mut self) -> bool {
        let (handle, log) = (std::sync::Arc::clone(&self.handle), self.log.clone());
        let deadline = Instant::now().checked_add(COMMIT_TIMEOUT);
        let are_logged = || !handle.ports.must_log_all_hashes.get();
        handle.ports.must_log_all_hashes.set(true);
        handle.send_marker();
        self.wait(deadline, FollowUps::Write, &are_logged);
        let end = are_logged().then(|| log.next_sequence());
        let are_committed = || end.is_some_and(|end| log.committed() >= end);
        self.wait(deadline, FollowUps::Write, &are_committed);
        are_committed()
    }
}

/// After a leader has failed, records that the log has the hashes of all its answers, so that a build with a
/// fix may take over.
pub(super) fn release_lead(log: &Stream) -> Result<(), Failure> {
    let Some(Answered { from, to, .. }) = Answered::load(log.directory()) else { return Ok(()) };
    let (end, deadline) = (log.next_sequence(), Instant::now() + COMMIT_TIMEOUT);
    while log.committed() < end && Instant::now() < deadline {
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    if log.committed() >= end && (from == to || is_hashed(log, to - 1)?) {
        Builds { leader: None, ..Builds::load(log)? }.save(log)?;
    }
    Ok(())
}
