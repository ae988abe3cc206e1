//! Erases what a retention by age would miss: the files that repairs have cut out, and the reasons of the
//! outcomes of expired events, which may quote those events.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use disruptor_journal::time_until;
use disruptor_runtime::Sequence;

use super::{DEAD_LETTERS, StreamCore};
use crate::files;
use crate::lock::{lock, try_lock};

/// The files `*.cut`, each with the time at which it expires. They appear only while the stream is closed.
#[derive(Debug, Default)]
pub(super) struct CutFiles(Mutex<Vec<(PathBuf, SystemTime)>>);

impl CutFiles {
    pub(super) fn find(stream: &Path, age: Option<Duration>) -> Self {
        let Some(age) = age else { return Self::default() };
        let list =
            |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
        let journals = [stream.join("journal"), stream.join(DEAD_LETTERS).join("journal")];
        let files = journals.into_iter().chain(list(stream.join("consumers"))).flat_map(list);
        let cut = files.filter(|path| path.extension().is_some_and(|extension| extension == "cut"));
        // No event in a file is younger than its last write, so this removes only what has expired.
        let with_expiry = |path: PathBuf| {
            let expiry = fs::metadata(&path).and_then(|file| file.modified()).ok()?.checked_add(age)?;
            Some((path, expiry))
        };
        Self(Mutex::new(cut.filter_map(with_expiry).collect()))
    }
}

impl StreamCore {
    /// Erases the leftovers that have expired. What fails stays for the next call.
    pub(super) fn erase_leftovers(&self) {
        if self.options.retention_age().is_none() {
            return;
        }
        // The list isn't locked while the disk works, because `leftovers_due` runs under the stream's lock.
        let cut_files = lock(&self.cut_files.0).clone();
        for (path, _) in cut_files.iter().filter(|(_, expiry)| time_until(*expiry).is_none()) {
            let removed = fs::remove_file(path).and_then(|()| files::sync_parent(path));
            if removed.err().is_none_or(|error| error.kind() == ErrorKind::NotFound) {
                lock(&self.cut_files.0).retain(|(listed, _)| listed != path);
            }
        }
        let first = self.tail().retained_from();
        for named in self.consumers.all() {
            // A consumer holds this lock while it syncs, and the stream's writer must not wait for that.
            if try_lock(&named.exceptions).is_some_and(|it| it.has_reasons_below(first)) {
                let _ = self.consumers.fence.guard(|| lock(&named.exceptions).erase_reasons_below(first));
            }
        }
    }

    /// Returns when `erase_leftovers` next has work, if the stream's oldest event is `first`.
    pub(super) fn leftovers_due(&self, first: Sequence) -> Option<SystemTime> {
        self.options.retention_age()?;
        let has_reasons = self.consumers.all().iter().any(|named| {
            try_lock(&named.exceptions).is_some_and(|exceptions| exceptions.has_reasons_below(first))
        });
        if has_reasons {
            return Some(SystemTime::UNIX_EPOCH);
        }
        let expiry = lock(&self.cut_files.0).iter().map(|(_, expiry)| *expiry).min()?;
        SystemTime::now().checked_add(time_until(expiry).unwrap_or_default())
    }
}
