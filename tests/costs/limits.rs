//! The limits. Lower one when the code gets cheaper, and give a reason in the commit that raises one.
//!
//! Nothing is allowed for each call. The test fixes the number of batches, and measures the reads and the
//! time, so neither the scheduler nor the machine decides whether a limit holds.

/// What a batch of the log may cost. It may also take one sync.
#[derive(Clone, Copy)]
pub(crate) struct PerBatch {
    pub(crate) allocations: u64,
    /// They include the test's own thread, and leave room for threads that meet at a lock.
    pub(crate) wake_ups: u64,
}

/// For a batch of one call, and for a batch of hundreds, during which buffers may double a few times.
pub(crate) type Limits = [PerBatch; 2];

/// For calls through `disruptor_service::Service`.
pub(crate) const IN_PROCESS: Limits =
    [PerBatch { allocations: 8, wake_ups: 5 }, PerBatch { allocations: 30, wake_ups: 10 }];

/// For such calls that are awaited. A batch's calls share their timer.
pub(crate) const AS_TASKS: Limits =
    [PerBatch { allocations: 12, wake_ups: 5 }, PerBatch { allocations: 40, wake_ups: 10 }];

/// For calls through `disruptor_client::Service`, without the client's process.
pub(crate) const OVER_A_CONNECTION: Limits =
    [PerBatch { allocations: 5, wake_ups: 5 }, PerBatch { allocations: 30, wake_ups: 10 }];

/// The client decides in how many pieces its calls arrive, and each may wake the server.
pub(crate) const WAKE_UPS_PER_READ: u64 = 1;

/// An allowance for work that no call causes.
pub(crate) struct Background {
    pub(crate) allocations: u64,
    pub(crate) syncs: u64,
    pub(crate) wake_ups: u64,
}

pub(crate) const TICK_MILLIS: u64 = 50;

/// One sync is for the outputs, and one for the service's own entries. The rest is for timers and monitoring.
pub(crate) const PER_TICK: Background = Background { allocations: 20, syncs: 2, wake_ups: 10 };

/// For rare work that even a short run may meet, such as a new segment, or a round of monitoring.
pub(crate) const PER_RUN: Background = Background { allocations: 600, syncs: 10, wake_ups: 50 };
