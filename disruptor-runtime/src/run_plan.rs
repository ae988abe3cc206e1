//! The result of starting a pipeline: which thread runs which stages, on which core, and with which warnings.

use std::fmt;

use crate::text_table::table;

/// The threads of a started pipeline, and warnings about settings that the OS refused. Print it with `{}`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct RunPlan {
    /// The pipeline's name, or an empty string if it has none.
    pub pipeline: String,
    /// The number of slots in the ring.
    pub ring: usize,
    /// How many bytes of the ring's allocation are on huge pages, or `None` if none were requested.
    pub huge_bytes: Option<usize>,
    /// The stack size of each thread in bytes, if it was set.
    pub stack_size: Option<usize>,
    /// The threads, in the order of their stages in the chains.
    pub threads: Vec<ThreadPlan>,
    /// The settings that the OS refused.
    pub warnings: Vec<Warning>,
}

/// A thread, its stages, and how it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ThreadPlan {
    /// The stages on this thread, in their order. A worker is shown with its number: `work[2]`.
    pub stages: Vec<String>,
    /// The thread's name.
    pub thread: String,
    /// The core that the thread is pinned to.
    pub core: Option<usize>,
    /// The thread's scheduling policy.
    pub scheduling: Scheduling,
    /// The wait strategy of the first stage.
    pub wait: String,
    /// The stages that the first stage waits for; empty if it waits only for producers.
    pub after: Vec<String>,
    /// The batch limit of the first stage, if it is set and below the size of the ring.
    pub batch: Option<usize>,
}

/// The scheduling policy of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum Scheduling {
    /// The OS's default policy.
    Ordinary,
    /// Real-time priority (`SCHED_FIFO`), from 1 to 99. While the thread is runnable, it preempts all normal
    /// threads and all real-time threads with a lower priority.
    Fifo(u8),
}

/// A setting that the OS refused. The pipeline runs without it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum Warning {
    /// There are fewer cores than threads, so some threads aren't pinned.
    TooFewCores {
        /// The number of threads to pin.
        threads: usize,
        /// The number of cores that were available for them.
        cores: usize,
        /// The threads that aren't pinned.
        unpinned: Vec<String>,
    },
    /// The OS refused to pin a thread to the chosen core.
    CoreRefused {
        /// The thread, which isn't pinned.
        thread: String,
        /// The chosen core.
        core: usize,
    },
    /// This OS can't pin threads, which is the case on Apple's systems.
    NoPinning {
        /// The threads that aren't pinned.
        threads: Vec<String>,
    },
    /// The calling thread is pinned. Threads without their own core inherit its affinity, and share its core.
    CallerIsPinned {
        /// The core of the calling thread.
        core: usize,
        /// The threads that share this core.
        threads: Vec<String>,
    },
    /// The OS refused the real-time priority.
    PriorityRefused {
        /// The requested priority.
        priority: u8,
        /// The threads that keep the ordinary priority.
        threads: Vec<String>,
        /// The OS error.
        reason: String,
    },
    /// Huge pages don't cover the whole ring.
    HugePagesRefused {
        /// The reason.
        reason: String,
    },
}

impl fmt::Display for RunPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.pipeline.is_empty() { "pipeline" } else { &self.pipeline };
        let plural = if self.threads.len() == 1 { "" } else { "s" };
        write!(f, "{name}: {} thread{plural}, a ring of {}", self.threads.len(), self.ring)?;
        if let Some(bytes) = self.huge_bytes {
            write!(f, ", {} KiB on huge pages", bytes >> 10)?;
        }
        if let Some(bytes) = self.stack_size {
            write!(f, ", stacks of {} KiB", bytes >> 10)?;
        }
        writeln!(f)?;
        let number =
            |number: Option<usize>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
        let rows: Vec<_> = (self.threads.iter())
            .map(|row| {
                [
                    row.stages.join(" + "),
                    row.thread.clone(),
                    number(row.core),
                    row.scheduling.to_string(),
                    row.wait.clone(),
                    if row.after.is_empty() { "producer".to_owned() } else { row.after.join(", ") },
                    number(row.batch),
                ]
            })
            .collect();
        table(f, ["stages", "thread", "core", "scheduling", "wait", "after", "batch"], &rows)?;
        self.warnings.iter().try_for_each(|warning| writeln!(f, "warning: {warning}"))
    }
}

impl fmt::Display for Scheduling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ordinary => f.write_str("ordinary"),
            Self::Fifo(priority) => write!(f, "fifo {priority}"),
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooFewCores { threads, cores, unpinned } => write!(
                f,
                "not pinned: {}: {threads} threads need a core each, and {cores} can be used besides the \
                 producer's and those of other pipelines; fuse stages (`a + b`), or give the process more \
                 cores (cpuset, CPU quota)",
                names(unpinned)
            ),
            Self::CoreRefused { thread, core } => write!(
                f,
                "not pinned: {}: the system refused core {core}; check which cores this process may use \
                 (`taskset -cp $$`, the container's cpuset)",
                names(std::slice::from_ref(thread))
            ),
            Self::NoPinning { threads } => write!(
                f,
                "not pinned: {}: this system cannot pin threads, so the scheduler chooses their cores",
                names(threads)
            ),
            Self::CallerIsPinned { core, threads } => write!(
                f,
                "not pinned: {}: they inherit core {core} from the thread that started the pipeline; pin \
                 them as well, or start the pipeline before you pin that thread",
                names(threads)
            ),
            Self::PriorityRefused { priority, threads, reason } => write!(
                f,
                "the system refused real-time priority {priority} for {}: {reason}; give the process \
                 CAP_SYS_NICE or a higher limit (`ulimit -r`)",
                names(threads)
            ),
            Self::HugePagesRefused { reason } => {
                write!(f, "huge pages do not cover the whole ring: {reason}")
            }
        }
    }
}

fn names(threads: &[String]) -> String {
    threads.iter().map(|thread| format!("`{thread}`")).collect::<Vec<_>>().join(", ")
}

/// Returns the name of a type without paths.
pub(crate) fn short_name<T: ?Sized>() -> String {
    without_paths(std::any::type_name::<T>())
}

fn without_paths(name: &str) -> String {
    // Splits after each character that can't be part of a path.
    let pieces = name.split_inclusive(|letter: char| !(letter.is_alphanumeric() || "_:{}#".contains(letter)));
    pieces.filter_map(|piece| piece.rsplit("::").next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_name_has_no_paths() {
        assert_eq!(without_paths("disruptor_runtime::wait::yielding::Yielding"), "Yielding");
        let nested = "a::PhasedBackoff<(a::Sleeping, [c::d::E; 4], &dyn f::G)>";
        assert_eq!(without_paths(nested), "PhasedBackoff<(Sleeping, [E; 4], &dyn G)>");
        assert_eq!(
            short_name::<crate::wait::PhasedBackoff<crate::wait::Blocking>>(),
            "PhasedBackoff<Blocking>"
        );
    }

    #[test]
    fn plan_prints_a_table_with_its_warnings_below() {
        let row = |stages: &[&str], thread: &str, core, scheduling, after: &[&str], batch| ThreadPlan {
            stages: stages.iter().map(ToString::to_string).collect(),
            thread: thread.to_owned(),
            core,
            scheduling,
            wait: "Yielding".to_owned(),
            after: after.iter().map(ToString::to_string).collect(),
            batch,
        };
        let plan = RunPlan {
            pipeline: "orders".to_owned(),
            ring: 1024,
            huge_bytes: Some(2 << 20),
            stack_size: Some(8 << 20),
            threads: vec![
                row(&["journal"], "orders/journal", Some(2), Scheduling::Fifo(40), &[], None),
                row(
                    &["risk", "price"],
                    "orders/risk",
                    None,
                    Scheduling::Ordinary,
                    &["journal", "audit"],
                    Some(16),
                ),
            ],
            warnings: vec![
                Warning::TooFewCores { threads: 2, cores: 1, unpinned: vec!["orders/risk".to_owned()] },
                Warning::PriorityRefused {
                    priority: 40,
                    threads: vec!["orders/risk".to_owned()],
                    reason: "no".to_owned(),
                },
                Warning::HugePagesRefused { reason: "no more were free".to_owned() },
                Warning::CallerIsPinned { core: 0, threads: vec!["a".to_owned(), "b".to_owned()] },
                Warning::CoreRefused { thread: "a".to_owned(), core: 7 },
                Warning::NoPinning { threads: vec!["a".to_owned()] },
            ],
        };
        let expected = "\
orders: 2 threads, a ring of 1024, 2048 KiB on huge pages, stacks of 8192 KiB
stages        thread          core  scheduling  wait      after           batch
journal       orders/journal     2  fifo 40     Yielding  producer            -
risk + price  orders/risk        -  ordinary    Yielding  journal, audit     16
warning: not pinned: `orders/risk`: 2 threads need a core each, and 1 can be used besides the producer's \
and those of other pipelines; fuse stages (`a + b`), or give the process more cores (cpuset, CPU quota)
warning: the system refused real-time priority 40 for `orders/risk`: no; \
give the process CAP_SYS_NICE or a higher limit (`ulimit -r`)
warning: huge pages do not cover the whole ring: no more were free
warning: not pinned: `a`, `b`: they inherit core 0 from the thread that started the pipeline; \
pin them as well, or start the pipeline before you pin that thread
warning: not pinned: `a`: the system refused core 7; check which cores this process may use \
(`taskset -cp $$`, the container's cpuset)
warning: not pinned: `a`: this system cannot pin threads, so the scheduler chooses their cores
";
        assert_eq!(plan.to_string(), expected);
    }
}
