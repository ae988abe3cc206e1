//! Detects a disk that has stopped responding. Such a disk reports no error, and an idle server wouldn't
//! even use it, so the server syncs a file of its own every few seconds.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::util::lock;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// How long a sync may take before the disk counts as hung. A busy disk can need several seconds.
const MAX_SYNC_TIME: Duration = Duration::from_secs(10);

/// The file, in the data directory. No pipeline can have this name.
const FILE: &str = "probe.tmp";

/// Holds the time at which the running probe began, or `None` between probes. A probe is one write and sync.
#[derive(Debug, Default)]
pub(super) struct DiskProbe(Mutex<Option<Instant>>);

impl DiskProbe {
    /// Returns a function for the caller to call repeatedly. At most once per `PROBE_INTERVAL`, the function
    /// probes the disk by syncing a file in `directory`.
    pub(super) fn prober(self: Arc<Self>, directory: &Path) -> impl FnMut() + Send + use<> {
        let path = directory.join(FILE);
        let mut file = None;
        let mut due = Instant::now() + PROBE_INTERVAL;
        move || {
            if Instant::now() >= due {
                // Ignore an error, because even an error shows that the disk responds. The pipelines report a
                // full or broken disk themselves.
                let _ = self.watch(|| sync(&path, &mut file));
                due = Instant::now() + PROBE_INTERVAL;
            }
        }
    }

    /// Runs a probe. While it runs, its start time is stored, so that `problem` can notice a probe that
    /// hangs.
    fn watch<T>(&self, call: impl FnOnce() -> T) -> T {
        *lock(&self.0) = Some(Instant::now());
        let result = call();
        *lock(&self.0) = None;
        result
    }

    /// Returns a problem if a probe is running, and is overdue.
    pub(super) fn problem(&self, now: Instant) -> Option<String> {
        let began = (*lock(&self.0))?;
        if now.saturating_duration_since(began) < MAX_SYNC_TIME {
            return None;
        }
        Some("the disk of the data directory doesn't respond".to_owned())
    }
}

/// Writes and syncs one byte. `file` keeps the probe's file open between the calls.
fn sync(path: &Path, file: &mut Option<File>) -> io::Result<()> {
    let file = match file {
        Some(file) => file,
        None => {
            let new = File::create(path)?;
            // Unlink the file at once. The open handle stays usable, and no file is left behind at exit.
            fs::remove_file(path)?;
            file.insert(new)
        }
    };
    file.write_all_at(&[0], 0)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_hung_only_while_a_sync_is_overdue() {
        let probe = DiskProbe::default();
        let start = Instant::now();
        let is_hung = |now| probe.problem(now).is_some();
        assert_eq!(probe.watch(|| [is_hung(start), is_hung(Instant::now() + MAX_SYNC_TIME)]), [false, true]);
        assert!(!is_hung(Instant::now() + MAX_SYNC_TIME));
    }
}
