//! The server's memory budget: its size, its status, and the return of freed memory to the operating system.

mod allocator;
mod system;

use std::time::Duration;

use disruptor_api::{ByteSize, Code, MemoryStatus, Problem, build};
use disruptor_engine::Options;
use disruptor_engine::memory::{Account, Budget, Use};

use crate::util::log;

/// The smallest budget in which a pipeline with the default settings works.
const MIN_LIMIT_BYTES: u64 = 16 << 20;

/// The default budget if the operating system reports no limit at all.
const FALLBACK_LIMIT_BYTES: u64 = 1 << 30;

/// How often the server checks whether the load has dropped.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Free memory is returned to the operating system once the load has dropped by this much.
const MIN_TRIM_BYTES: usize = 4 << 20;

/// Validates the setting `server.memory`, and returns the error if there is one.
pub(crate) fn check(setting: Option<ByteSize>) -> Option<Problem> {
    let bytes = setting?;
    if bytes.0 >= MIN_LIMIT_BYTES {
        return None;
    }
    let help = format!("choose at least {}, or remove the key", ByteSize(MIN_LIMIT_BYTES));
    // The empty JSON pointer stands for the setting itself.
    Some(Problem::new(format!("a memory budget of {bytes} is too small")).at("").help(help))
}

/// Returns the size of the budget. The default leaves half of the available memory for what the budget
/// doesn't count, such as thread stacks, socket buffers and the allocator's fragmentation.
pub(crate) fn limit(setting: Option<ByteSize>) -> ByteSize {
    const MIB: u64 = 1 << 20;
    if let Some(configured) = setting {
        return configured;
    }
    let bytes = system::available_bytes().map_or(FALLBACK_LIMIT_BYTES, |available| available / 2);
    let whole_mib = bytes.max(MIN_LIMIT_BYTES) / MIB;
    ByteSize(whole_mib * MIB)
}

/// Applies the setting `server.memory`.
pub(crate) fn set_limit(budget: &Budget, setting: Option<ByteSize>) {
    let bytes = usize::try_from(limit(setting).0).unwrap_or(usize::MAX);
    budget.set_limit(bytes);
    // Tune the process's allocator to the budget, so that it keeps little freed memory.
    allocator::configure(bytes);
}

/// Returns the options with `account` set, so that the stream's memory counts against it.
///
/// If the queue would exceed the budget's share for pipelines, the pipeline `name` is refused, unless
/// `may_shrink_queue` allows a smaller queue.
pub(crate) fn fit_into_budget(
    options: Options,
    account: Account,
    name: &str,
    may_shrink_queue: bool,
) -> Result<Options, Problem> {
    let needed = options.running_bytes();
    let share = account.share(Use::Pipelines);
    if needed <= share {
        return Ok(options.memory(account));
    }
    let needed_mib = needed >> 20;
    let share_mib = share >> 20;
    let help = "choose a smaller `size`, or raise `server.memory`";
    if !may_shrink_queue {
        let text = format!("the queue needs {needed_mib} MiB, and the memory budget allows {share_mib} MiB");
        return Err(Problem::new(text).at("/size").help(help).code(Code::InvalidValue));
    }
    // An existing pipeline's events must stay available, so shrink its queue instead of failing.
    let fits = |slots: &usize| options.clone().ring(*slots).running_bytes() <= share;
    let slots = (0..usize::BITS).rev().map(|bits| 1 << bits).find(fits).unwrap_or(1);
    log(format_args!(
        "warning: the pipeline `{name}` runs with a queue of {slots} slots, because its `size` needs \
         {needed_mib} MiB and the memory budget allows {share_mib} MiB; {help}"
    ));
    Ok(options.ring(slots).memory(account))
}

/// Returns how much of the budget is in use.
pub(crate) fn status(budget: &Budget) -> MemoryStatus {
    let usage = budget.usage();
    let used = usage.used_bytes.iter().map(|(purpose, bytes)| (purpose.name().to_owned(), *bytes as u64));
    build!(MemoryStatus {
        limit: usage.limit_bytes as u64,
        used: used.collect(),
        waiting: usage.waiting as u64,
        resident: system::resident_bytes(),
    })
}

/// Returns freed memory to the OS whenever the load has dropped. Under a steady load, the allocator keeps its
/// memory, because it would need the same pages again immediately.
pub(crate) async fn return_unused(budget: Budget) {
    let mut peak_since_trim = 0;
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        let recent_peak = budget.take_peak_bytes();
        peak_since_trim = recent_peak.max(peak_since_trim);
        // The load has dropped if the last interval's peak of reserved memory is lower than the highest peak
        // since the last trim, by at least a quarter and at least `MIN_TRIM_BYTES`.
        let min_drop = MIN_TRIM_BYTES.max(peak_since_trim / 4);
        if peak_since_trim - recent_peak >= min_drop {
            peak_since_trim = recent_peak;
            // If the task fails, the runtime is shutting down.
            let _ = tokio::task::spawn_blocking(allocator::trim).await;
        }
    }
}
