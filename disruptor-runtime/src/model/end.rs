//! When a pipeline ends, the events in its ring are dropped. In these models, the pipeline ends while a
//! poller is reading, or while producers are publishing, waiting for a slot, or finishing a write.
//!
//! Bounds: a ring of two slots, one stage or poller, one or two producers, and one thread that ends the
//! pipeline. An event writes to its cell when it is dropped, so a drop concurrent with any other access is a
//! data race. Where the real code waits for earlier stores to become visible, the models use a fence
//! (`asymmetric::seen_in_time`).

use disruptor_topology::Topology;

use super::{Event, RING, STAGES, check, join, yields};
use crate::Sequence;
use crate::barrier::{After, Barrier, Head};
use crate::memory::end::stage_ended;
use crate::memory::{AnyMemory, Memory, RingMemory};
use crate::placement::HugePages;
use crate::poller::{OnDrop, Poller, WholeEvent};
use crate::producer::Producer;
use crate::progress;
use crate::publication::{Multi, Publication, Single};
use crate::stage::{At, ByRef, Stage, event, given, ring, run};
use crate::sync::{Arc, Ordering, Tally, thread};
use crate::wait::{Wake, Yielding};

/// An event that counts its drops.
struct Owned(Event, Arc<Tally>);

impl Drop for Owned {
    fn drop(&mut self) {
        self.0.set(0);
        self.1.fetch_add(1, Ordering::Relaxed);
    }
}

type Memoried<P> = RingMemory<Owned, P, RING, 1>;

/// A pipeline with one stage or poller, and the number of its events that were dropped.
struct Ending<P> {
    memory: Arc<Memoried<P>>,
    drops: Arc<Tally>,
}

impl<P: Publication + 'static> Ending<P> {
    fn new() -> Self {
        static TOPOLOGY: &Topology = &STAGES;
        let drops = Arc::<Tally>::default();
        let first = || Owned(Event::default(), Arc::clone(&drops));
        let memory = RingMemory::new(ring(event()), TOPOLOGY, first, &mut HugePages::new(false));
        Self { memory, drops }
    }

    fn producer<G: Barrier<Memoried<P>> + Default>(&self) -> Producer<(Memoried<P>, G, Yielding, Yielding)> {
        // SAFETY: the only stage is the gate, and each model calls this once.
        unsafe { Producer::new(Arc::clone(&self.memory), G::default(), yields()) }
    }

    /// Starts the thread of a stage as a pipeline does. With `fails` the handler fails at the first event.
    fn stage(&self, fails: bool) -> thread::JoinHandle<()> {
        let memory = Arc::clone(&self.memory);
        memory.control().started(0);
        thread::spawn(move || {
            let handler = move |event: &Owned, _: Sequence, _: bool| {
                assert!(event.0.get() > 0);
                if fails { Err("it is told to") } else { Ok(()) }
            };
            let mut stage = Stage::new(ByRef::new(given(handler))).wait(yields());
            // SAFETY: only this stage has the word, and its barrier is the cursor.
            unsafe {
                let at = At { name: "a", word: 0 };
                run::<_, Head, (), _, _, _, ()>(&*memory, at, &mut stage, &mut (), Head::default());
            }
            stage_ended(&*memory, 0);
        })
    }

    /// Starts a thread that drains the pipeline. The model doesn't use a halt, because loom lets the halt
    /// flag and the producer's store be seen in an order that is impossible on real CPUs
    /// (docs/internals/models.md).
    fn closer(&self) -> thread::JoinHandle<()> {
        let memory = Arc::clone(&self.memory);
        thread::spawn(move || memory.close())
    }

    fn dropped(&self) -> u64 {
        self.drops.load(Ordering::Relaxed)
    }
}

/// Events may be published before, during or after the end of the pipeline. Every event must be dropped
/// exactly once, while the producer is still alive.
#[test]
fn events_of_a_single_producer_are_dropped_when_a_drain_ends_the_stage() {
    check(2, || {
        let ending = Ending::<Single>::new();
        let mut producer = ending.producer::<After<0>>();
        let (stage, closer) = (ending.stage(false), ending.closer());
        let mut written = 0;
        for value in 1..=2 {
            let _ = producer.publish(|event| {
                written += 1;
                event.0.set(value);
            });
        }
        join(closer);
        join(stage);
        assert_eq!(ending.dropped(), written);
        drop(producer);
        assert_eq!(ending.dropped(), RING as u64);
    });
}

/// One of the producers may wait for a slot that never becomes free.
#[test]
fn events_of_several_producers_are_dropped_when_the_stage_fails() {
    check(2, || {
        let ending = Ending::<Multi<RING>>::new();
        let mut first = ending.producer::<After<0>>();
        let mut second = first.clone();
        let stage = ending.stage(true);
        let other = thread::spawn(move || {
            let _ = second.publish(|event| event.0.set(10));
            second
        });
        for value in 1..=2 {
            let _ = first.publish(|event| event.0.set(value));
        }
        let second = join(other);
        join(stage);
        assert_eq!(ending.dropped(), RING as u64);
        drop((first, second));
        assert_eq!(ending.dropped(), RING as u64);
    });
}

#[test]
fn events_are_not_dropped_while_a_poller_may_read_them() {
    check(2, || {
        let ending = Ending::<Single>::new();
        let mut producer = ending.producer::<After<0>>();
        let memory = Arc::clone(&ending.memory);
        let waits = (yields(), Wake::Never);
        // SAFETY: only this poller has the word, and its barrier is the cursor.
        let mut poller =
            unsafe { Poller::new(memory, 0, Head::default(), waits, WholeEvent, OnDrop::Release) };
        producer.publish(|event| event.0.set(1)).expect("it is open");
        let polls = thread::spawn(move || {
            let _ = poller.poll(|event, _, _| assert!(event.0.get() > 0));
        });
        let closer = ending.closer();
        let mut late = false;
        let _ = producer.publish(|event| {
            late = true;
            event.0.set(2);
        });
        join(closer);
        join(polls);
        assert_eq!(ending.dropped(), 1 + u64::from(late));
    });
}

/// Exactly the events for which `publish` returns `Ok` are handled, whenever the drain comes.
fn accepted_events_are_handled<P: Publication + 'static>() {
    check(2, || {
        let ending = Ending::<P>::new();
        let mut producer = ending.producer::<After<0>>();
        let (stage, closer) = (ending.stage(false), ending.closer());
        let accepted = (1..=2).take_while(|&value| producer.publish(|event| event.0.set(value)).is_ok());
        let accepted = accepted.count() as i64;
        join(closer);
        join(stage);
        let handled = progress::count(ending.memory.stage(0).word.load(Ordering::Relaxed));
        assert_eq!(accepted, handled);
    });
}

#[test]
fn a_drain_handles_what_a_single_producer_was_promised() {
    accepted_events_are_handled::<Single>();
}

#[test]
fn a_drain_handles_what_one_of_several_producers_was_promised() {
    accepted_events_are_handled::<Multi<RING>>();
}
