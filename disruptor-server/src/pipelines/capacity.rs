//! Derives from the limits of the OS how many pipelines a server can have, and how many can be active.

use disruptor_api::Problem;
use disruptor_engine::IdlePolicy;
use disruptor_engine::system::Limit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What an active pipeline with one or two stages needs in addition to an idle pipeline.
const FILES_PER_ACTIVE: usize = 10;
const THREADS_PER_ACTIVE: usize = 6;

/// Each thread has a stack and a signal stack, both with a guard page. The ring and the buffers add a few.
const MAPPINGS_PER_ACTIVE: usize = 4 * THREADS_PER_ACTIVE + 4;

/// The limits that don't depend on the number of pipelines.
#[derive(Debug)]
pub(super) struct Capacity {
    threads: Option<usize>,
    mappings: Option<usize>,
}

impl Capacity {
    /// Raises the process's soft limit of open files to its hard limit, and reads the other limits.
    pub(super) fn claim() -> Self {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        // macOS reports no hard limit, but rejects large values.
        let wanted = [maximum, Some(1 << 20), Some(10_240)].into_iter().flatten();
        let mut higher = wanted.filter(|wanted| current.is_some_and(|current| current < *wanted));
        // If every attempt fails, the server works within the current limit.
        higher.any(|wanted| setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).is_ok());
        Self { threads: Limit::Threads.value(), mappings: Limit::Mappings.value() }
    }

    /// Fails if another pipeline would leave too few files for connections and active pipelines. Each
    /// pipeline keeps one file open.
    pub(super) fn check(&self, pipelines: usize) -> Result<(), Problem> {
        let Some(files) = max_files() else { return Ok(()) };
        if pipelines + (files / 16).clamp(32, 512) < files {
            return Ok(());
        }
        let text = format!("the limit of {files} open files allows no more than {pipelines} pipelines");
        Err(Problem::new(format!("{text}: {}, and restart the server", Limit::Files.advice())))
    }

    /// Limits the active pipelines to three quarters of the scarcest resource. The rest is for connections,
    /// inputs and replicated pipelines.
    pub(super) fn apply(&self, policy: &IdlePolicy, pipelines: usize) {
        let limits = [
            (Limit::Files, max_files(), pipelines, FILES_PER_ACTIVE),
            (Limit::Threads, self.threads, 0, THREADS_PER_ACTIVE),
            (Limit::Mappings, self.mappings, 0, MAPPINGS_PER_ACTIVE),
        ];
        let allowed = limits.into_iter().filter_map(|(limit, value, used, each)| {
            Some(((value?.saturating_sub(used) / 4 * 3 / each).max(1), value?, limit))
        });
        if let Some((active, value, limit)) = allowed.min_by_key(|(active, ..)| *active) {
            let (name, advice) = (limit.name(), limit.advice());
            let reason = format!("the limit of {value} {name} allows only {active} busy pipelines at a time");
            policy.limit_active(active, format!("{reason}: {advice}, and restart the server"));
        }
    }
}

fn max_files() -> Option<usize> {
    getrlimit(Resource::Nofile).current?.try_into().ok()
}
