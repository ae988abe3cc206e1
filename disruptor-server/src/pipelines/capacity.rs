//! Computes the maximum numbers of pipelines, active pipelines and connections from the OS limits.
//!
//! An *idle* pipeline has given up its queue and its threads, and keeps only a few files open. Any other open
//! pipeline is *active*. Files are *reserved* only by counting them here.

use std::sync::atomic::{AtomicUsize, Ordering};

use disruptor_api::{Definition, Problem};
use disruptor_engine::IdlePolicy;
use disruptor_engine::system::Limit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::stages::kind_name;

/// The file descriptors for the server itself, and for the connections that it is rejecting.
const SERVER_FILES: usize = 32;

/// The server always accepts this many connections, so that an operator can delete pipelines.
const MIN_CONNECTIONS: usize = 8;

/// The extra resources that a pipeline with one or two stages needs while it is active rather than idle.
const FILES_PER_ACTIVE: usize = 10;
const THREADS_PER_ACTIVE: usize = 6;

/// The memory mappings of an active pipeline. Each thread needs four: a stack, a signal stack, and a guard
/// page for each. The queue and the buffers need a few more.
const MAPPINGS_PER_ACTIVE: usize = 4 * THREADS_PER_ACTIVE + 4;

/// How many pipelines may be active under one OS limit.
struct Allowance {
    limit: Limit,
    value: usize,
    active: usize,
}

impl Allowance {
    /// Computes how many pipelines may be active under an OS limit of `value` units. `used` units are taken
    /// already, and active pipelines get three quarters of the rest. Each active pipeline needs `each` units,
    /// but at least one pipeline is always allowed.
    fn new(limit: Limit, value: usize, used: usize, each: usize) -> Self {
        let for_active = value.saturating_sub(used) / 4 * 3;
        Self { limit, value, active: (for_active / each).max(1) }
    }
}

/// The OS limits, and the number of files reserved for the open pipelines.
#[derive(Debug)]
pub(super) struct Capacity {
    threads: Option<usize>,
    mappings: Option<usize>,
    /// The sum of [`idle_files`] over the open pipelines. It guards no other data, so accesses are relaxed.
    reserved: AtomicUsize,
}

impl Capacity {
    /// Raises the process's soft limit of open files to its hard limit, and reads the other limits.
    pub(super) fn claim() -> Self {
        raise_file_limit();
        Self {
            threads: Limit::Threads.value(),
            mappings: Limit::Mappings.value(),
            reserved: AtomicUsize::new(0),
        }
    }

    /// Reserves the files of a pipeline that has been opened.
    pub(super) fn reserve(&self, definition: &Definition) {
        self.reserved.fetch_add(idle_files(definition), Ordering::Relaxed);
    }

    /// Releases the files of a pipeline that is being closed.
    pub(super) fn release(&self, definition: &Definition) {
        self.reserved.fetch_sub(idle_files(definition), Ordering::Relaxed);
    }

    fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }

    /// Fails if adding a pipeline would leave too few file descriptors for connections and active pipelines.
    /// `old` is the definition that `new` replaces.
    pub(super) fn check(&self, new: &Definition, old: Option<&Definition>) -> Result<(), Problem> {
        let Some(files) = max_files() else { return Ok(()) };
        let additional = idle_files(new).saturating_sub(old.map_or(0, idle_files));
        let reserved = self.reserved();
        // This many files must stay free for connections and active pipelines.
        let headroom = (files / 16).clamp(32, 512);
        // A change that needs no further files is allowed even if the headroom is already used up.
        if additional == 0 || reserved + additional + headroom <= files {
            return Ok(());
        }
        Err(Problem::new(format!(
            "the limit of {files} open files leaves no room for this pipeline, because the existing \
             pipelines reserve {reserved} files: {}, and restart the server",
            Limit::Files.advice()
        )))
    }

    /// Tells the idle policy how many pipelines may be active at once, and which message explains that limit.
    /// They get three quarters of the scarcest resource. The rest is for connections, inputs and replicated
    /// pipelines.
    pub(super) fn apply(&self, policy: &IdlePolicy) {
        if let Some(Allowance { limit, value, active }) = self.scarcest() {
            let name = limit.name();
            let advice = limit.advice();
            let reason = format!("the limit of {value} {name} allows only {active} busy pipelines at a time");
            policy.limit_active(active, format!("{reason}: {advice}, and restart the server"));
        }
    }

    /// Returns the OS limit that allows the fewest active pipelines.
    fn scarcest(&self) -> Option<Allowance> {
        let allowances = [
            max_files().map(|files| Allowance::new(Limit::Files, files, self.reserved(), FILES_PER_ACTIVE)),
            self.threads.map(|threads| Allowance::new(Limit::Threads, threads, 0, THREADS_PER_ACTIVE)),
            self.mappings.map(|mappings| Allowance::new(Limit::Mappings, mappings, 0, MAPPINGS_PER_ACTIVE)),
        ];
        allowances.into_iter().flatten().min_by_key(|allowance| allowance.active)
    }

    /// Returns how many connections can be opened with the file descriptors that pipelines don't need.
    pub(super) fn max_connections(&self) -> usize {
        let Some(files) = max_files() else { return usize::MAX };
        let Some(Allowance { active: allowed_streams, .. }) = self.scarcest() else { return usize::MAX };
        let reserved_files = self.reserved();
        // The number of open pipelines isn't known here, but each of them reserves at least one file.
        let pipelines_at_most = reserved_files;
        // A pipeline has two streams that can be active: its events and its dead letters.
        let streams_at_most = 2 * pipelines_at_most;
        // Set no files aside for more active streams than exist, so that connections can use those files.
        let max_active_streams = allowed_streams.min(streams_at_most);
        let used = SERVER_FILES + reserved_files + max_active_streams * FILES_PER_ACTIVE;
        files.saturating_sub(used).max(MIN_CONNECTIONS)
    }
}

/// Returns how many files a pipeline may keep open while it is idle. An idle dead-letter stream has no open
/// file.
fn idle_files(definition: &Definition) -> usize {
    // A stage keeps its output file or its connection, and `exec` keeps the three pipes to its program.
    let stage_files = definition.stages.keys().map(|name| match kind_name(definition, name) {
        "file" | "http" | "nats" => 1,
        "exec" => 3,
        _ => 0,
    });
    // An idle stream keeps its journal's lock.
    let stream_files = 1;
    stream_files + stage_files.sum::<usize>()
}

/// Raises the soft limit of open files to the hard limit, or else to a smaller value. If every attempt fails,
/// the server works within the current limit.
fn raise_file_limit() {
    // A limit of `None` is unlimited.
    let Rlimit { current: Some(current), maximum } = getrlimit(Resource::Nofile) else { return };
    // Fall back to smaller values, because macOS reports no hard limit but still rejects large values.
    let candidates = [maximum, Some(1 << 20), Some(10_240)].into_iter().flatten();
    for higher in candidates.filter(|candidate| *candidate > current) {
        if setrlimit(Resource::Nofile, Rlimit { current: Some(higher), maximum }).is_ok() {
            return;
        }
    }
}

/// Returns the current soft limit of open files, or `None` if there is no limit.
fn max_files() -> Option<usize> {
    getrlimit(Resource::Nofile).current?.try_into().ok()
}
