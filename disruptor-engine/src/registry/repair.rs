//! Rewrites a consumer's damaged files, if their contents are in memory or in a second copy.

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

    /// Like [`inspect`], but locks out all writes, so that a write in progress doesn't look like damage.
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
        // A file that was torn when the stream was opened is left alone, because a standby may still get the
        // lost save from another replica.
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
            // If this fails, the next open finds the file torn again.
            let _ = named.rewrite().and_then(|()| named.rewrite_slot());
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
        let checked = self.scrub_named(&named);
        // The files of a consumer that was removed meanwhile look damaged. The lock waits for a removal that
        // is in progress.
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
            // The consumer's state has no intact copy to restore it from.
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

    /// Returns the damage of a file of which one copy was unreadable when the stream was opened, if any.
    pub(crate) fn torn_file(&self) -> Option<Damage> {
        self.all().iter().find_map(|named| Flaw::Torn(lock(&named.torn).clone()?).damage())
    }
}
