//! Prevents an event or a stage that crashes the process from crashing it again after every restart.
//!
//! Normally, a stage writes nothing, and a record is written only on a fatal signal ([`signals`]). After a
//! crash, each stage writes a marker for each event of its backlog ([`log`]). If the process crashes again,
//! the markers identify the suspect events, even if the process was killed. Suspects are retried one at a
//! time, and [`verdict`] decides what happens to them. [`service`] applies the same records to a service.
//!
//! | module | purpose |
//! |---|---|
//! | `log`, `signals` | the file `.running`, and the signal handler that writes to it |
//! | `verdict`, `records` | what follows from a crash, and the file `.crashes` that remembers it |
//! | `open` | the records and markers of the running server |
//! | `guard`, `service` | run the code of a stage, and of a service |

mod guard;
mod log;
mod open;
mod records;
mod service;
mod signals;
mod verdict;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

pub(crate) use self::guard::CrashGuard;
use self::log::hash;
use self::open::Recorder;
use self::verdict::Verdict;
use crate::util::{self, lock};

/// What a stage does between events. These values are stored in place of a sequence.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activity {
    Start = -1,
    Load = -2,
    Save = -3,
    /// Completing or syncing a batch.
    Finish = -4,
}

/// The crash records of a server. Without a data directory, as in a dry run, it records nothing.
#[derive(Debug, Default)]
pub(crate) struct Crashes(Mutex<Option<Arc<Recorder>>>);

/// Marks the server's stop as clean, at the latest when it is dropped.
#[derive(Debug)]
pub(crate) struct CrashWatch(Option<Arc<Recorder>>);

impl CrashWatch {
    /// Marks the server's stop as clean, by removing the file `.running`. The caller must still hold the lock
    /// on the data directory, or the file could be another server's.
    pub(crate) fn mark_clean_stop(&self) {
        if let Some(recorder) = &self.0 {
            recorder.mark_clean_stop();
        }
    }
}

impl Drop for CrashWatch {
    fn drop(&mut self) {
        self.mark_clean_stop();
    }
}

impl Crashes {
    /// Analyses the previous process's crash, if there was one, and starts to record crashes of this process.
    /// The caller must hold the directory's lock.
    pub(crate) fn watch(&self, directory: &Path) -> CrashWatch {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let stored = records::load(directory);
        let mut records = stored.clone();
        let crash = log::read_previous_crash(directory);
        verdict::expire(&mut records, now);
        let crashes = crash.map_or(0, |crash| {
            verdict::judge(&mut records, &crash, now);
            let crashes = verdict::consecutive_crashes(&crash, now);
            tracing::debug!(crashes, ?records, "the previous process has crashed");
            crashes
        });
        // This overwrites the previous process's file, so it must come after the judging.
        let running_file = match log::create_running_file(directory, now, crashes) {
            Ok(file) => file,
            Err(error) => {
                // Only log a warning, because a full disk must not prevent the server from starting.
                let path = directory.display();
                util::log(format_args!("warning: crashes can't be recorded in {path}: {error}"));
                return CrashWatch(None);
            }
        };
        if records != stored {
            records::store(directory, &records);
        }
        signals::install();
        // While a stage has yet to retry a suspected crash, all stages must write to `.running` what they are
        // doing. They do so only if the count is above 0, so use at least 1, even after a clean stop.
        // A paused stage is a suspect too. It only waits before it retries.
        let has_suspects =
            records.iter().any(|record| matches!(record.verdict, Verdict::Suspect | Verdict::Paused));
        let assumed_crashes = if has_suspects { crashes.max(1) } else { crashes };
        let recorder = Arc::new(Recorder::new(directory, running_file, assumed_crashes, records));
        *lock(&self.0) = Some(Arc::clone(&recorder));
        CrashWatch(Some(recorder))
    }

    /// Returns the records of one pipeline.
    pub(crate) fn of(&self, pipeline: &str) -> PipelineCrashes {
        PipelineCrashes { recorder: lock(&self.0).clone(), pipeline: pipeline.to_owned() }
    }
}

/// The crash records of a pipeline.
#[derive(Debug)]
pub(crate) struct PipelineCrashes {
    recorder: Option<Arc<Recorder>>,
    pipeline: String,
}

impl PipelineCrashes {
    /// Lets the stages that crashes have halted or paused run again, by forgetting their records.
    pub(crate) fn lift_halts_and_pauses(&self) {
        self.forget_if(|verdict| matches!(verdict, Verdict::Halted | Verdict::Paused));
    }

    /// Forgets all crashes, because the pipeline is new or has a new definition.
    pub(crate) fn forget(&self) {
        self.forget_if(|_| true);
    }

    /// Removes each crash record of this pipeline for which `is_obsolete` returns true. Records identify
    /// their pipeline by a hash of its name.
    fn forget_if(&self, is_obsolete: impl Fn(Verdict) -> bool) {
        if let Some(recorder) = &self.recorder {
            recorder.forget_if(hash(&self.pipeline), |record| is_obsolete(record.verdict));
        }
    }
}
