//! The measurements. Each is named after its bench.

/// A measurement of how many instructions an operation takes.
#[derive(Debug)]
pub struct Measure {
    /// The name of the bench that counts it.
    pub name: &'static str,
    /// The unit of the result: an event, a poll or a batch.
    pub each: &'static str,
    /// What is counted.
    pub what: &'static str,
    /// How the result is computed from the counts.
    pub counted: Counted,
}

/// How a result is computed from the counts of a bench.
#[derive(Clone, Copy, Debug)]
pub enum Counted {
    /// The mean of all counted instructions. The bench does the same thing [`EVENTS`](crate::EVENTS) times.
    Calls,
    /// The difference between the counts of two threads. Threads are numbered from 1, the main thread. The
    /// second thread has handled [`EVENTS`](crate::EVENTS) more events than the first.
    Threads(usize, usize),
    /// The fixed overhead of a batch, derived from two per-event measurements with these batch sizes.
    Batches([(&'static str, u32); 2]),
}

/// A bench that counts calls on the main thread.
const fn calls(name: &'static str, each: &'static str, what: &'static str) -> Measure {
    Measure { name, each, what, counted: Counted::Calls }
}

/// A bench that starts two pipelines one after the other, each with `threads` threads. It counts thread
/// `number` of each pipeline.
const fn thread(name: &'static str, (number, threads): (usize, usize), what: &'static str) -> Measure {
    let counted = Counted::Threads(1 + number, 1 + threads + number);
    Measure { name, each: "an event", what, counted }
}

/// A measurement that is derived from two other measurements.
const fn batches(name: &'static str, of: [(&'static str, u32); 2], what: &'static str) -> Measure {
    Measure { name, each: "a batch", what, counted: Counted::Batches(of) }
}

/// All measures, in the order in which they are printed.
pub const MEASURES: &[Measure] = &[
    calls("publish", "an event", "`publish`, one producer"),
    calls("publish_multi", "an event", "`publish`, `producers: multi`"),
    calls("publish_owning", "an event", "`publish` of events with a destructor, one producer"),
    calls("publish_owning_multi", "an event", "the same, `producers: multi`"),
    calls("try_publish", "an event", "`try_publish`, one producer"),
    calls("try_publish_multi", "an event", "`try_publish`, `producers: multi`"),
    calls("publish_each", "an event", "`publish_each(102400, …)`, one producer"),
    calls("publish_batch_of_10", "an event", "`publish_batch(10, …)`, one producer"),
    calls("publish_batch_of_128", "an event", "`publish_batch(128, …)`, one producer"),
    calls("publish_batches_of_10", "an event", "`publish_batches(102400, 10, …)`, one producer"),
    calls("publish_batch_of_10_multi", "an event", "`publish_batch(10, …)`, `producers: multi`"),
    calls("claim", "an event", "`claim(1)`, written and published, one producer"),
    calls("claim_multi", "an event", "`claim(1)`, written and published, `producers: multi`"),
    calls(
        "publish_to_backoff",
        "an event",
        "`publish` to a stage that has the default wait, and is not parked",
    ),
    calls(
        "publish_to_blocking",
        "an event",
        "`publish` to a stage that waits with `Blocking` and is not parked",
    ),
    calls("publish_to_lite_blocking", "an event", "the same with `LiteBlocking`"),
    thread("stage_closure", (1, 1), "a stage without a list, a closure, in large batches"),
    thread("stage_handler", (1, 1), "the same with a `Handler`"),
    thread("stage_list", (1, 2), "a stage with the list `(&number, &mut double)`, in large batches"),
    thread("stage_capturing", (1, 2), "a closure that writes a running sum, which it has captured"),
    thread("stage_state", (1, 2), "the same with `state` and `-> field`"),
    thread("stage_slice", (1, 1), "a stage with the list `(&[*])`, in large batches"),
    thread(
        "stage_multi",
        (1, 1),
        "a first stage with `producers: multi`, which reads a stamp for each event",
    ),
    thread("stage_batch_of_1", (1, 1), "a first stage with `batch: 1`"),
    thread("stage_batch_of_64", (1, 1), "a first stage with `batch: 64`"),
    batches(
        "stage_per_batch",
        [("stage_batch_of_1", 1), ("stage_batch_of_64", 64)],
        "a first stage, without its events",
    ),
    thread("behind_1_batch_of_1", (2, 2), "a stage after one other, with `batch: 1`"),
    thread("behind_1_batch_of_64", (2, 2), "a stage after one other, with `batch: 64`"),
    batches(
        "behind_1_per_batch",
        [("behind_1_batch_of_1", 1), ("behind_1_batch_of_64", 64)],
        "a barrier of 1 stage whose progress is known, without the events",
    ),
    thread("behind_4_batch_of_1", (5, 5), "a stage after four others, with `batch: 1`"),
    thread("behind_4_batch_of_64", (5, 5), "a stage after four others, with `batch: 64`"),
    batches(
        "behind_4_per_batch",
        [("behind_4_batch_of_1", 1), ("behind_4_batch_of_64", 64)],
        "a barrier of 4 stages whose progress is known, without the events",
    ),
    calls("poll_of_many", "an event", "one poll of 102,400 events"),
    calls("poll", "a poll", "a poll of one event, directly after the producer"),
    calls("poll_behind_1", "a poll", "a poll of one event after 1 other stage, whose progress it reads"),
    calls("poll_behind_4", "a poll", "a poll of one event after 4 other stages, whose progress it reads"),
];
