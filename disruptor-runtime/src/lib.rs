//! The runtime of event pipelines on one pre-allocated ring, in the manner of the LMAX Disruptor.
//!
//! Use it through the crate `disruptor-pipeline`. That crate has the macro `disruptor!`, which declares
//! pipelines, and re-exports the public items of this one.
//!
//! | modules | contents |
//! |---|---|
//! | `memory`, `progress`, `marks` | the ring, the progress words, and the marks of withheld events |
//! | `publication`, `producer`, `lap`, `prefetch` | claiming, writing in place and publishing |
//! | `barrier` | what a stage or a producer waits for, as types |
//! | [`wait`], `signal`, `asymmetric` | wait strategies, and how parked threads are woken |
//! | `stage` | handlers, the stage loop, and error policies |
//! | `replay` | which events are replayed |
//! | `poller` | stages that one of the user's threads drives |
//! | `pipeline`, `placement`, `stack`, `type_tokens` | from a declaration to threads on cores |
//! | `running`, `monitor`, `control`, `stage_list` | monitoring and stopping a running pipeline |
//! | `processes`, `segment`, `member`, `notes`, `tap` | what `disruptor-ipc` needs for several processes |
//! | `error`, `failure`, `fatal`, `panics`, `self_publish` | errors, and what a pipeline does about them |
//! | `counters`, `latency`, `snapshot`, `metrics`, `reports`, `run_plan`, `text_table` | what users see |
//! | [`dynamic`] | pipelines that are built at run time |
//! | `sync`, `model` | the only source of atomics, locks and threads, and the models that check their use |

// Model builds omit `run`, and everything that queries the hardware or the OS.
#![cfg_attr(any(disruptor_loom, disruptor_shuttle), allow(dead_code, unused_imports))]

#[cfg(not(target_pointer_width = "64"))]
compile_error!("this crate needs a 64-bit target: a ring's size and its sequences don't fit into 32 bits");

mod asymmetric;
mod barrier;
mod cache_misses;
mod checkpoint;
mod control;
mod counters;
pub mod dynamic;
#[cfg(all(test, not(any(disruptor_loom, disruptor_shuttle))))]
mod effect_tests;
mod error;
mod failure;
mod fatal;
#[cfg(not(feature = "async"))]
mod feature;
mod lap;
mod latency;
mod marks;
mod member;
mod memory;
#[cfg(feature = "prometheus")]
mod metrics;
#[cfg(all(disruptor_loom, test))]
mod model;
mod monitor;
mod notes;
mod panics;
mod pipeline;
mod placement;
mod poller;
mod prefetch;
#[doc(hidden)]
pub mod processes;
mod producer;
mod progress;
mod publication;
mod replay;
mod reports;
mod run_plan;
mod running;
mod segment;
mod self_publish;
mod signal;
mod snapshot;
mod stack;
mod stage;
mod stage_list;
mod sync;
mod tap;
mod text_table;
mod type_tokens;
pub mod wait;

pub use counters::{BatchSizes, StageCounters};
pub use disruptor_topology::{Producers, StageRow, Topology};
pub use dynamic::Builder;
#[doc(hidden)]
pub use error::end_the_closure_with;
pub use error::{
    BatchError, Closed, NestedPublish, OwnRing, RunError, SpawnError, TimedBatchError, TimedPublishError,
    TooLarge, TryBatchError, TryPublishError,
};
pub use failure::{BoxError, Cause, Failure, Panic};
pub use fatal::Fatal;
pub use latency::{Durations, StageLatency};
#[cfg(feature = "async")]
pub use memory::Ended;
#[cfg(feature = "prometheus")]
pub use metrics::Metrics;
pub use monitor::{Monitor, Progress};
pub use pipeline::Pipeline;
pub use placement::{PlaceError, ThreadPlace};
#[cfg(feature = "async")]
pub use poller::Polling;
pub use poller::{OnDrop, Poll, PollError, Polled, Poller, Take};
pub use producer::{Batch, Claim, Offered, Overflow, Publisher, Translate, TranslateEach};
pub use replay::is_replayed;
pub use run_plan::{RunPlan, Scheduling, ThreadPlan, Warning};
pub use running::{JoinError, Overdue, Running};
pub use snapshot::{FailureSnapshot, Snapshot, StageSnapshot, StateSnapshot};
pub use stage::{
    All, Decision, Elsewhere, Fault, Filter, Handler, HandlerMut, HandlerResult, Indirect, OnError, Outcome,
    Release, Retry, Skip, Stop, Withhold, Worker,
};

/// Publishes events to a pipeline: see [`producers::Producer`], which has all methods.
///
/// `M` is the pipeline's memory, and `G` is the barrier that gates the producer. `W` is the producer's wait
/// strategy, and `F` lists the wait strategies of the first stages.
pub type Producer<M, G, W, F> = producers::Producer<(M, G, W, F)>;

/// The future of [`publish_async`](producers::Producer::publish_async).
#[cfg(feature = "async")]
pub type Publishing<'p, M, G, W, F, X> = producers::Publishing<'p, (M, G, W, F), X>;

/// The future of [`publish_batch_async`](producers::Producer::publish_batch_async).
#[cfg(feature = "async")]
pub type PublishingBatch<'p, M, G, W, F, X> = producers::PublishingBatch<'p, (M, G, W, F), X>;

/// Producers and their futures. A single type parameter bundles all the types of a pipeline.
pub mod producers {
    pub use crate::producer::{Producer, ProducerTypes};
    #[cfg(feature = "async")]
    pub use crate::producer::{Publishing, PublishingBatch};
}

/// The position of an event in the stream. The first event has sequence 0.
///
/// Sequences never wrap. They have 60 bits, enough for 36 years at one event per nanosecond. A claim beyond
/// the last sequence fails with [`Closed`].
pub type Sequence = i64;

/// Called by the code that the macro generates. Not for direct use: the macro's checks uphold the
/// preconditions of these functions.
#[doc(hidden)]
pub mod __private {
    // The items of the standard library that the macro's code uses. The generated code imports them from this
    // module, because the user's scope may have other items with these names.
    pub use std::clone::Clone;
    pub use std::default::Default;
    pub use std::hash::Hash;
    pub use std::marker::{Send, Sized};
    pub use std::ops::{Fn, FnMut, FnOnce};
    pub use std::ptr::{from_mut, from_ref};

    pub use disruptor_topology::{Producers, StageRow, Topology};

    pub use crate::barrier::{After, AfterPoller, Barrier, Head, PollerGate, Workers};
    pub use crate::failure::panic_text;
    pub use crate::memory::{Memory, RingMemory};
    pub use crate::pipeline::{Named, Pipeline, StageSet, multi, refused_multi, refused_single, single};
    pub use crate::placement::background;
    pub use crate::poller::{
        NoPollers, OnDrop, PolledConfig, Poller, View, WholeEvent, polled, polled_by, polled_field,
        polled_shared_by, polled_shared_field,
    };
    pub use crate::producer::{Claims, Overflow, Producer};
    pub use crate::publication::{Multi, Single};
    pub use crate::replay::is_replayed;
    pub use crate::stage::guests::{Guests, Host, HostWork};
    pub use crate::stage::launch::{Collect, Launch, collected, collected_beside};
    pub use crate::stage::{
        Accesses, Apply, Bound, ByEvent, Copied, Elsewhere, EventKey, Events, GivenHandlerMut, GivenState,
        HandleMut, Handler, HandlerSlot, InTurn, KeyFunction, Kind, Known, Lazy, Listed, Movable,
        MovableFactory, Outcome, ReadTogether, Reads, Ready, Retry, Returned, Ring, SeenByAll, Share, Skip,
        Stage, StageConfig, Stop, Stores, Unlisted, Withhold, answer, by_event, by_fields, by_mut,
        by_mut_made, by_ref, by_ref_fn, by_ref_fn_made, by_ref_made, each, each_committing, event,
        for_each_worker, for_writers, given, handler, initial, kind, made, on_error, policy, project, retry,
        ring, shard, shared, slices, slots, state, unknown, unlisted, wait,
    };
    pub use crate::wait::brief::BriefPolling;
    pub use crate::wait::{
        Blocking, BusySpin, LiteBlocking, PhasedBackoff, Sleeping, SpinHint, TimeoutBlocking, Wait, Waiters,
        Yielding, names,
    };

    pub use crate::Sequence;

    /// Creates a row of a topology.
    #[must_use]
    pub const fn row(
        name: &'static str,
        after: &'static [usize],
        gates: bool,
        access: &'static [&'static str],
    ) -> StageRow {
        StageRow { name, after, gates, access, workers: 1 }
    }

    /// Returns the row of a stage that has this number of workers.
    ///
    /// # Panics
    /// If `workers` is 0. The macro calls this in constants, where the panic is a compile error.
    #[must_use]
    #[track_caller]
    pub const fn shard_of(workers: usize, row: StageRow) -> StageRow {
        assert!(workers > 0, "a shard must have a worker: write `[work; 1]`, or `work` alone");
        StageRow { workers, ..row }
    }
}
