//! Rewrites a consumer's damaged files, if their contents are in memory or in a second copy.

use super::inspect::{Flaw, inspect};
use super::layout::SLOTS;
use super::{Consumers, Named};
use crate::lock::lock;
use crate::{Damage, Error, files};

impl Named {
    /// Rewrites the position and the outcomes from memory.
    fn rewrite_position_and_outcomes(&self) -> Result<(), Error> {
        let mut position_file = lock(&self.position_file);
        self.fence.guard(|| lock(&self.exceptions).rewrite().and_then(|()| position_file.rewrite()))
    }

    /// Repairs the two copies of a group's state, by writing the newest readable copy over the other one.
    /// Does nothing for a consumer that keeps its state in a single file.
    fn repair_alternating(&self) -> Result<(), Error> {
        let mut alternating = lock(&self.alternating);
        let Some(alternating) = &mut *alternating else { return Ok(()) };
        self.fence.guard(|| {
            let Some(newest) = alternating.read()? else { return Ok(()) };
            alternating.write(&newest)
        })
    }

    /// Returns a flaw of the consumer's files that a scrub must deal with, if there is one. This doesn't read
    /// the file `snapshot`.
    fn flaw_to_repair(&self) -> Result<Option<Flaw>, Error> {
        let looks_intact = matches!(inspect(&self.directory), Ok(None));
        // If one copy of a file was unreadable when the stream was opened, memory may lack the last save too.
        // A standby can still get that save from another replica. So leave the repair to `accept_torn_files`,
        // which runs when this replica is about to lead.
        if looks_intact || lock(&self.torn_at_open).is_some() {
            return Ok(None);
        }
        // The first check took no locks, so it may have mistaken a write in progress for a flaw.
        let _position_file = lock(&self.position_file);
        let _alternating = lock(&self.alternating);
        let _exceptions = lock(&self.exceptions);
        inspect(&self.directory)
    }
}

impl Consumers {
    /// Repairs the files that were torn when the stream was opened.
    ///
    /// The unreadable copy may have held the last save, and the repair loses that save for good. So call this
    /// only when the stream is about to lead, because no other replica can supply the save from then on.
    pub(crate) fn accept_torn_files(&self) {
        for named in self.all() {
            let Some(path) = lock(&named.torn_at_open).take() else { continue };
            // The torn file holds the position or a group's state, so rewrite both. An error is ignored,
            // because the next open then finds the file torn again.
            let _ = named.rewrite_position_and_outcomes().and_then(|()| named.repair_alternating());
            self.findings.add_repair(format!(
                "{} was damaged, or a crash had torn it, so `{}` may get some events again",
                path.display(),
                named.name
            ));
            self.findings.forget_torn();
        }
    }

    /// Checks a consumer's files, and rewrites a damaged file if its contents are in memory or in a second
    /// copy. Returns the size of the snapshot that was verified, or 0 if there is none or the consumer is
    /// gone.
    pub(crate) fn scrub(&self, name: &str) -> Result<u64, Error> {
        let Some(named) = self.get(name) else { return Ok(0) };
        let result = self.scrub_named(&named);
        // The consumer may have been removed during the check, which can make its files look damaged. So wait
        // for any removal in progress by taking the lock, and discard `result` if the consumer is gone.
        let _changing = self.lock_changes();
        if self.has(&named) { result } else { Ok(0) }
    }

    /// Repairs a flaw of the consumer's small files, and then verifies its snapshot, whose size it returns.
    fn scrub_named(&self, named: &Named) -> Result<u64, Error> {
        if let Some(flaw) = named.flaw_to_repair()? {
            self.repair_flaw(named, flaw)?;
        }
        files::verify_checksummed(&named.snapshot_path())
    }

    /// Rewrites the damaged file, and records the repair. Fails for `Flaw::State`, which can't be repaired.
    fn repair_flaw(&self, named: &Named, flaw: Flaw) -> Result<(), Error> {
        if let Flaw::State(error) = flaw {
            // The saved state is lost: either the snapshot is missing, or a group has no intact copy left.
            return Err(error);
        }
        let Some(Damage { path, .. }) = flaw.damage() else { return Ok(()) };
        if SLOTS.iter().any(|slot| path.ends_with(slot)) {
            named.repair_alternating()?;
        } else {
            named.rewrite_position_and_outcomes()?;
        }
        self.findings.add_repair(format!("{} was damaged, and is rewritten", path.display()));
        Ok(())
    }

    /// Returns the damage to report for a file that was torn when the stream was opened, if any consumer
    /// still has such a file.
    pub(crate) fn torn_damage(&self) -> Option<Damage> {
        let torn_path = self.all().iter().find_map(|named| lock(&named.torn_at_open).clone())?;
        Flaw::Torn(torn_path).damage()
    }
}
