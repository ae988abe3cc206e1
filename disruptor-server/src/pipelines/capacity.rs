//! Computes the maximum numbers of pipelines, active pipelines and connections from the OS limits.
//!
//! An idle pipeline has given up its queue and its threads, and keeps only a few files open, so only active
//! pipelines need much. Files are reserved only by counting them here.

use std::sync::atomic::{AtomicUsize, Ordering};

use disruptor_api::{Definition, Problem};
use disruptor_engine::IdlePolicy;
use disruptor_engine::system::Limit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::stages::kind;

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

/// The limits of open files to try after the hard limit. macOS reports no hard limit, but still rejects large
/// values.
const FALLBACK_FILE_LIMITS: [u64; 2] = [1 << 20, 10_240];

/// How many pipelines may be active under one OS limit.
struct Allowance {
    limit: Limit,
    value: usize,
    active: usize,
}

impl Allowance {
    /// Computes how many pipelines may be active under one OS limit, which is always at least one. A unit is
    /// what `limit` counts, such as a file.
    fn new(limit: Limit, max_units: usize, used_units: usize, units_per_pipeline: usize) -> Self {
        // Active pipelines share three quarters of the free units.
        let units_for_pipelines = max_units.saturating_sub(used_units) / 4 * 3;
        Self { limit, value: max_units, active: (units_for_pipelines / units_per_pipeline).max(1) }
    }
}

/// The OS limits, and the number of files reserved for the open pipelines.
#[derive(Debug)]
pub(super) struct Capacity {
    threads: Option<usize>,
    mappings: Option<usize>,
    /// The sum of [`idle_files`] over the open pipelines. It guards no other data, so accesses are relaxed.
    reserved_files: AtomicUsize,
}

impl Capacity {
    /// Raises the process's soft limit of open files to its hard limit, and reads the other limits.
    pub(super) fn raise_and_read_limits() -> Self {
        raise_file_limit();
        Self {
            threads: Limit::Threads.value(),
            mappings: Limit::Mappings.value(),
            reserved_files: AtomicUsize::new(0),
        }
    }

    /// Reserves the files of a pipeline that has been opened.
    pub(super) fn reserve(&self, definition: &Definition) {
        self.reserved_files.fetch_add(idle_files(definition), Ordering::Relaxed);
    }

    /// Releases the files of a pipeline that is being closed.
    pub(super) fn release(&self, definition: &Definition) {
        self.reserved_files.fetch_sub(idle_files(definition), Ordering::Relaxed);
    }

    fn reserved_files(&self) -> usize {
        self.reserved_files.load(Ordering::Relaxed)
    }

    /// Fails if adding a pipeline would leave too few file descriptors for connections and active pipelines.
    pub(super) fn check_room_for_pipeline(&self, definition: &Definition) -> Result<(), Problem> {
        self.check_room_for_files(idle_files(definition))
    }

    /// Fails if changing a pipeline's definition would leave too few file descriptors.
    pub(super) fn check_room_for_change(&self, old: &Definition, new: &Definition) -> Result<(), Problem> {
        self.check_room_for_files(idle_files(new).saturating_sub(idle_files(old)))
    }

    fn check_room_for_files(&self, additional: usize) -> Result<(), Problem> {
        let Some(files) = max_files() else { return Ok(()) };
        let reserved = self.reserved_files();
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

    /// Tells the idle policy how many pipelines may be active at once, and gives it the error message for
    /// when that number is reached. Active pipelines get three quarters of the scarcest OS resource. The rest
    /// is for connections, inputs and replicated pipelines.
    pub(super) fn set_active_limit(&self, policy: &IdlePolicy) {
        if let Some(Allowance { limit, value, active }) = self.lowest_allowance() {
            let name = limit.name();
            let advice = limit.advice();
            let reason = format!("the limit of {value} {name} allows only {active} busy pipelines at a time");
            policy.limit_active(active, format!("{reason}: {advice}, and restart the server"));
        }
    }

    /// Returns the allowance of the OS limit that allows the fewest active pipelines.
    fn lowest_allowance(&self) -> Option<Allowance> {
        let allowances = [
            max_files()
                .map(|files| Allowance::new(Limit::Files, files, self.reserved_files(), FILES_PER_ACTIVE)),
            self.threads.map(|threads| Allowance::new(Limit::Threads, threads, 0, THREADS_PER_ACTIVE)),
            self.mappings.map(|mappings| Allowance::new(Limit::Mappings, mappings, 0, MAPPINGS_PER_ACTIVE)),
        ];
        allowances.into_iter().flatten().min_by_key(|allowance| allowance.active)
    }

    /// Returns how many connections can be opened with the file descriptors that pipelines don't need.
    pub(super) fn max_connections(&self) -> usize {
        let Some(files) = max_files() else { return usize::MAX };
        let Some(Allowance { active: max_active, .. }) = self.lowest_allowance() else { return usize::MAX };
        let reserved_files = self.reserved_files();
        // Each open pipeline reserves at least one file, so there are at most `reserved_files` pipelines.
        // Each pipeline has two streams: its events and its dead letters.
        let max_existing_streams = 2 * reserved_files;
        let files_for_active_streams = max_active.min(max_existing_streams) * FILES_PER_ACTIVE;
        let used = SERVER_FILES + reserved_files + files_for_active_streams;
        files.saturating_sub(used).max(MIN_CONNECTIONS)
    }
}

/// Returns how many files a pipeline may keep open while it is idle. An idle dead-letter stream has no open
/// file.
fn idle_files(definition: &Definition) -> usize {
    let stage_files = definition.stages.values().map(|stage| kind(stage).idle_files());
    // An idle stream keeps its journal's lock.
    let stream_files = 1;
    stream_files + stage_files.sum::<usize>()
}

/// Raises the soft limit of open files to the hard limit, or else to a smaller value. If every attempt fails,
/// the server works within the current limit.
fn raise_file_limit() {
    // A limit of `None` is unlimited.
    let Rlimit { current: Some(soft_limit), maximum: hard_limit } = getrlimit(Resource::Nofile) else {
        return;
    };
    for candidate in hard_limit.into_iter().chain(FALLBACK_FILE_LIMITS) {
        if candidate > soft_limit
            && setrlimit(Resource::Nofile, Rlimit { current: Some(candidate), maximum: hard_limit }).is_ok()
        {
            return;
        }
    }
}

/// Returns the current soft limit of open files, or `None` if there is no limit.
fn max_files() -> Option<usize> {
    getrlimit(Resource::Nofile).current?.try_into().ok()
}
