//! Faults for tests. Every step that touches the disk has a name, and can fail or kill the process.
//!
//! Each step is a [`disruptor_crash::point`], at which a harness can kill a child process.
//!
//! In the test's own process, [`fail`] makes a step fail, and [`disk`] simulates a disk that loses data when
//! a sync fails.

mod disk;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

pub use disk::{disk, restart};
pub(crate) use disk::{drops, reads, syncs, writes};

use crate::sync::lock;

struct Rule {
    directory: PathBuf,
    step: String,
    /// The number of times that the step will still succeed before it fails.
    passes: u64,
    errno: i32,
}

static RULES: Mutex<Vec<Rule>> = Mutex::new(Vec::new());
static REACHED: Mutex<Option<HashMap<String, u64>>> = Mutex::new(None);

/// Makes a step in this directory fail with this error number, after it has succeeded `passes` times.
///
/// A step's name says what is done and when, as in `frame.write.before`.
pub fn fail(directory: &Path, step: &str, passes: u64, errno: i32) {
    lock(&RULES).push(Rule { directory: directory.to_owned(), step: step.to_owned(), passes, errno });
}

/// Removes all faults of this directory.
pub fn mend(directory: &Path) {
    lock(&RULES).retain(|rule| rule.directory != directory);
}

/// Counts the steps from now on.
pub fn count() {
    *lock(&REACHED) = Some(HashMap::new());
}

/// The number of times each step was reached since [`count`].
#[must_use]
pub fn counted() -> HashMap<String, u64> {
    lock(&REACHED).clone().unwrap_or_default()
}

/// True if a fault is set for this step. If so, the caller does half of the work before the fault, so that
/// tests see an interrupted step.
pub(crate) fn is_armed(path: &Path, what: &'static str, when: &'static str) -> bool {
    let step = format!("{what}.{when}");
    disruptor_crash::is_armed(&step)
        || lock(&RULES).iter().any(|rule| path.starts_with(&rule.directory) && rule.step == step)
}

/// Applies the fault that is set for this step, if any.
pub(crate) fn reached(path: &Path, what: &'static str, when: &'static str) -> io::Result<()> {
    let step = format!("{what}.{when}");
    disruptor_crash::point(&step);
    if let Some(counts) = &mut *lock(&REACHED) {
        *counts.entry(step.clone()).or_default() += 1;
    }
    for rule in lock(&RULES).iter_mut().filter(|rule| path.starts_with(&rule.directory) && rule.step == step)
    {
        rule.passes = rule.passes.checked_sub(1).ok_or_else(|| io::Error::from_raw_os_error(rule.errno))?;
    }
    Ok(())
}
