//! Counts what a stage's loop reads from the memory while the pipeline runs.

use crate::Sequence;
use crate::barrier::{After, Barrier, Head, Visit, Workers};
use crate::memory::{Cold, LocalWords, Memory, RingMemory, StageWords};
use crate::placement::HugePages;
use crate::progress::END;
use crate::publication::{Multi, Publication};
use crate::signal::Waiting;
use crate::stage::{At, ByRef, Stage, event, given, ring, run};
use crate::sync::{Arc, AtomicUsize, Ordering, UnsafeCell};
use crate::wait::{BusySpin, Wait};
use disruptor_topology::{Producers, StageRow, Topology};

const ROW: StageRow = StageRow { name: "stage", after: &[], gates: true, access: &[], workers: 1 };
const TOPOLOGY: &Topology =
    &Topology { name: "", ring: 8, producers: Producers::Multi, stages: &[ROW, ROW, ROW] };

/// A memory that counts the reads of the producers' words, and of the cold data.
pub(crate) struct Counted {
    core: Arc<RingMemory<i64, Multi<8>, 8, 3>>,
    heads: AtomicUsize,
    colds: AtomicUsize,
}

impl Counted {
    pub(crate) fn new() -> Self {
        let core = RingMemory::new(ring(event()), TOPOLOGY, || 0, &mut HugePages::new(false));
        Self { core, heads: AtomicUsize::new(0), colds: AtomicUsize::new(0) }
    }

    fn counts(&self) -> (usize, usize) {
        (self.heads.load(Ordering::Relaxed), self.colds.load(Ordering::Relaxed))
    }
}

// SAFETY: everything comes from `core`, which is a `Memory`.
unsafe impl Memory for Counted {
    type Event = i64;
    type Head = Multi<8>;

    fn head(&self) -> &Multi<8> {
        self.heads.fetch_add(1, Ordering::Relaxed);
        self.core.head()
    }

    fn stages(&self) -> &[StageWords] {
        self.core.stages()
    }

    fn local_words(&self) -> &[LocalWords] {
        self.core.local_words()
    }

    fn waiting(&self) -> &Waiting {
        self.core.waiting()
    }

    fn slots(&self) -> &[UnsafeCell<i64>] {
        self.core.slots()
    }

    fn cold(&self) -> &Cold {
        self.colds.fetch_add(1, Ordering::Relaxed);
        self.core.cold()
    }
}

/// A barrier that lets one more event through at each poll, and finally reports the end of the stream.
#[derive(Clone)]
struct Steps {
    last: Sequence,
}

impl Barrier<Counted> for Steps {
    fn poll(&mut self, _: &Counted, next: Sequence, _: usize) -> i64 {
        if next < self.last { next + 1 } else { next | END }
    }

    fn poll_slow(&mut self, memory: &Counted, next: Sequence, most: usize, _: bool) -> i64 {
        self.poll(memory, next, most)
    }

    fn signals(&self, _: &Counted, _: Sequence, _: &mut Visit<'_>) {}
}

/// Runs a stage that waits for `barrier`, with this word and wait strategy, until the stage ends. Returns the
/// number of events that the stage has handled.
pub(super) fn handled(memory: &Counted, word: usize, wait: impl Wait, barrier: impl Barrier<Counted>) -> i64 {
    let mut count = 0;
    let handle = |_: &i64, _: Sequence, _: bool| count += 1;
    let mut stage = Stage::new(ByRef::new(given(handle))).wait(wait);
    // SAFETY: nobody else runs, and each word is used once.
    unsafe { run::<_, _, (), _, _, _, _>(memory, At { name: "stage", word }, &mut stage, &mut (), barrier) };
    drop(stage);
    count
}

/// In LMAX's Disruptor and in the crate badbatch, every stage of a multi-producer pipeline scans the slots
/// for published events. Here, only the first stages should do that.
///
/// The test checks that downstream stages never read the producers' shared state.
#[test]
fn only_first_stages_read_what_several_producers_have_published() {
    let memory = Counted::new();
    let mut claimant = memory.core.head().join();
    for sequence in 0..8 {
        assert_eq!(memory.core.head().claim(&mut claimant, 1), Ok(sequence));
        memory.core.head().commit(&mut claimant, sequence, 1);
    }
    memory.core.head().leave(&claimant);
    assert_eq!(handled(&memory, 0, BusySpin, Head::default()), 8);
    let (heads, _) = memory.counts();
    assert!(heads > 0, "the first stage has polled");
    assert_eq!(handled(&memory, 1, BusySpin, After::<0>::default()), 8);
    assert_eq!(handled(&memory, 2, BusySpin, <(After<0>, Workers<1, 1>)>::default()), 8);
    assert_eq!(memory.counts().0, heads, "and no other stage has");
}

/// The crate badbatch loads control flags six times per batch while events are flowing. The stage loop here
/// should load none.
///
/// The test checks that the loop doesn't read the pipeline's state for each batch. There is one exception: if
/// a batch leaves a backlog, the loop reads the state once, to detect a halt before it handles the backlog.
#[test]
fn no_flag_is_read_while_events_flow() {
    let memory = Counted::new();
    let batches = if cfg!(miri) { 100 } else { 10_000 };
    assert_eq!(handled(&memory, 0, BusySpin, Steps { last: batches }), batches);
    let (heads, colds) = memory.counts();
    assert_eq!(heads, 0);
    assert!(colds <= 4, "{colds} reads for {batches} batches");
}
