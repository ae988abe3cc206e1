//! The topology that is embedded in a compiled pipeline as a constant.

/// Whether one thread or several may publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Producers {
    /// One thread publishes.
    Single,
    /// Any number of threads publish.
    Multi,
}

/// One stage of a [`Topology`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageRow {
    /// The stage's name.
    pub name: &'static str,
    /// The stages that this stage waits on, as indices into [`Topology::stages`]. If the list is empty, the
    /// stage waits on the producer.
    pub after: &'static [usize],
    /// Whether it gates the producer. This is true for every stage that has no downstream stage.
    pub gates: bool,
    /// The entries of its access list, as they are written. The list is empty if the stage has none.
    pub access: &'static [&'static str],
    /// The number of threads that share its events: more than one for a shard such as `[work; 4]`.
    pub workers: usize,
}

/// The stages of a declared pipeline, as a constant that can be drawn as a diagram. A pipeline has this
/// constant only if it passed the checks.
///
/// ```
/// use disruptor_topology::{Producers, StageRow, Topology};
///
/// const TOPOLOGY: Topology = Topology {
///     name: "orders",
///     ring: 1024,
///     producers: Producers::Single,
///     stages: &[
///         StageRow { name: "journal", after: &[], gates: false, access: &["&raw"], workers: 1 },
///         StageRow { name: "business", after: &[0], gates: true, access: &[], workers: 1 },
///     ],
/// };
/// assert_eq!(TOPOLOGY.to_text().lines().next(), Some("orders: single producer, ring of 1024, 2 stages"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The pipeline's name.
    pub name: &'static str,
    /// The size of the ring, in events.
    pub ring: usize,
    /// Whether one thread or several may publish.
    pub producers: Producers,
    /// The stages, in the order of their declaration.
    pub stages: &'static [StageRow],
}

impl Topology {
    /// Returns the number of threads that handle events: one for each stage, and one for each worker of a
    /// shard. Fused stages count as if each had its own thread.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.stages.iter().map(|stage| stage.workers).sum()
    }

    /// Returns the index of the stage that this thread runs. Threads are numbered in stage order, and a shard
    /// has one thread per worker.
    ///
    /// # Panics
    /// If there is no thread with this number; see [`threads`](Self::threads).
    #[must_use]
    pub fn stage_of(&self, thread: usize) -> usize {
        self.place_of(thread).0
    }

    /// Returns the name of this thread: `risk`, or `work[2]` for a worker of a shard.
    ///
    /// # Panics
    /// If there is no thread with this number; see [`threads`](Self::threads).
    #[must_use]
    pub fn label(&self, thread: usize) -> String {
        let (stage, worker) = self.place_of(thread);
        let StageRow { name, workers, .. } = self.stages[stage];
        if workers == 1 { name.to_owned() } else { format!("{name}[{worker}]") }
    }

    /// Returns the index of a thread's stage, and the number of the worker within that stage.
    fn place_of(&self, thread: usize) -> (usize, usize) {
        let mut worker = thread;
        for (at, stage) in self.stages.iter().enumerate() {
            if worker < stage.workers {
                return (at, worker);
            }
            worker -= stage.workers;
        }
        panic!("there is no thread {thread}: the topology has {} threads, counted from 0", self.threads());
    }
}
