//! Rewrites a consumer's damaged files, if their contents are in memory or in a second copy.
//!
//! A consumer's *small files* are all but its snapshot: its position, its *outcomes* (the events that it has
//! rejected or dead-lettered) and, for a group, its state. The position and a group's state are each stored
//! in two copies, which are written in turn. Such a file is *torn* if one copy is unreadable, as after a
//! crash during a save. The other copy may then be one save behind.
//!
//! Writes go through `fence.guard`, which refuses them once the stream has been opened again by another
//! owner.

use super::inspect::{Flaw, inspect};
use super::layout::SLOTS;
use super::{Consumers, Named};
use crate::lock::lock;
use crate::{Damage, Error, files};

impl Named {
    /// Rewrites the position and the outcomes from memory.
    fn rewrite(&self) -> Result<(), Error> {
        let mut stored = lock(&self.stored);
        self.fence.guard(|| lock(&self.exceptions).rewrite().and_then(|()| stored.rewrite()))
    }

    /// Repairs the two copies of a group's state, by writing the newest readable copy over the other one.
    /// Does nothing for a consumer that keeps its state in a single file.
    fn rewrite_slot(&self) -> Result<(), Error> {
        let mut saving = lock(&self.saving);
        let Some(slots) = &mut *saving else { return Ok(()) };
        self.fence.guard(|| slots.read()?.map_or(Ok(()), |contents| slots.write(&contents)))
    }

    /// Returns the first flaw of the small files, like [`inspect`]. It holds the locks of the position, the
    /// state and the outcomes meanwhile, so that a write in progress doesn't look like damage.
    fn inspect_at_rest(&self) -> Result<Option<Flaw>, Error> {
        let _stored = lock(&self.stored);
        let _saving = lock(&self.saving);
        let _exceptions = lock(&self.exceptions);
        inspect(&self.directory)
    }

    /// Returns a flaw of the consumer's small files that a scrub must deal with, if there is one.
    fn flaw_to_repair(&self) -> Result<Option<Flaw>, Error> {
        let looks_intact = matches!(inspect(&self.directory), Ok(None));
        if looks_intact {
            return Ok(None);
        }
        // `torn` is set if a file was already torn when the stream was opened. Its last save might then be
        // missing from memory too. A standby can still get that save from another replica, so rewrite nothing
        // yet. `accept_torn_files` rewrites the file once the stream is about to lead.
        if lock(&self.torn).is_some() {
            return Ok(None);
        }
        // The first check took no locks, so it may have mistaken a write in progress for a flaw.
        self.inspect_at_rest()
    }
}

impl Consumers {
    /// Rewrites each torn file from its readable copy, which may be one save behind. Call this when the
    /// stream is about to lead, because from then on no other replica can supply the lost save.
    pub(crate) fn accept_torn_files(&self) {
        for named in self.all() {
            let Some(path) = lock(&named.torn).take() else { continue };
            // The torn file holds the position or a group's state, so rewrite both. An error is ignored,
            // because the next open then finds the file torn again.
            let _ = named.rewrite().and_then(|()| named.rewrite_slot());
            self.findings.add_repair(format!(
                "{} was damaged, or a crash had torn it, so `{}` may get some events again",
                path.display(),
                named.name
            ));
            // Stop reporting the torn file as the stream's damage.
            self.findings.forget_torn();
        }
    }

    /// Checks a consumer's files, and rewrites a damaged file if its contents are in memory or in a second
    /// copy. Returns the size of the snapshot that was verified, or 0 if there is none or the consumer is
    /// gone.
    pub(crate) fn scrub(&self, name: &str) -> Result<u64, Error> {
        let Some(named) = self.get(name) else { return Ok(0) };
        let checked = self.scrub_named(&named);
        // The files of a consumer that was removed meanwhile look damaged, so discard the result for such a
        // consumer. Taking the lock waits for a removal that is in progress.
        let _changing = self.lock_changes();
        if self.has(&named) { checked } else { Ok(0) }
    }

    /// Repairs a flaw of the consumer's small files, and then verifies its snapshot, whose size it returns.
    fn scrub_named(&self, named: &Named) -> Result<u64, Error> {
        if let Some(flaw) = named.flaw_to_repair()? {
            self.repair_flaw(named, flaw)?;
        }
        files::verify(&named.snapshot_path())
    }

    /// Rewrites the damaged file, and records the repair.
    fn repair_flaw(&self, named: &Named, flaw: Flaw) -> Result<(), Error> {
        if let Flaw::State(error) = flaw {
            // The saved state is lost: either the snapshot is missing, or a group has no intact copy left.
            return Err(error);
        }
        let Some(Damage { path, .. }) = flaw.damage() else { return Ok(()) };
        let is_slot = SLOTS.iter().any(|slot| path.ends_with(slot));
        if is_slot {
            // A slot is one of the two copies of a group's state. It is restored from the other copy.
            named.rewrite_slot()?;
        } else {
            // The position and the outcomes are restored from memory.
            named.rewrite()?;
        }
        self.findings.add_repair(format!("{} was damaged, and is rewritten", path.display()));
        Ok(())
    }

    /// Returns the damage to report for a file that was torn when the stream was opened, if any consumer
    /// still has such a file.
    pub(crate) fn torn_file(&self) -> Option<Damage> {
        self.all().iter().find_map(|named| Flaw::Torn(lock(&named.torn).clone()?).damage())
    }
}
