//! The lifecycle calls of a handler: their order and their number.

use crate::common::{Gate, Publishing, until, within};
use disruptor_pipeline::{Handler, HandlerMut, HandlerResult, Sequence, disruptor};

/// Records the lifecycle calls of a handler and asserts their order.
#[derive(Default)]
struct CallLog {
    /// The size of the largest batch that the handler may get.
    max_batch: usize,
    /// Blocks each event until the gate is open.
    gate: Option<Gate>,
    started: u32,
    stopped: u32,
    announced: usize,
    batches: u32,
    closed: u32,
    events: usize,
}

impl CallLog {
    fn with_max_batch(max_batch: usize) -> Self {
        Self { max_batch, ..Self::default() }
    }

    fn start(&mut self) {
        assert_eq!((self.events, self.batches, self.stopped), (0, 0, 0));
        self.started += 1;
    }

    fn batch(&mut self, size: usize, backlog: usize) {
        assert_eq!((self.announced, self.batches), (self.events, self.closed), "the batch before has ended");
        assert!((1..=self.max_batch).contains(&size) && size + backlog <= 16, "{size} {backlog}");
        self.announced += size;
        self.batches += 1;
    }

    fn event(&mut self, end: bool) -> HandlerResult {
        assert_eq!((self.started, self.stopped), (1, 0));
        self.gate.iter().for_each(Gate::pass);
        self.events += 1;
        self.closed += u32::from(end);
        assert_eq!(end, self.events == self.announced, "the last event closes the batch");
        Ok(())
    }
}

impl Handler<i64> for CallLog {
    fn on_start(&mut self) {
        self.start();
    }
    fn on_batch_start(&mut self, size: usize, backlog: usize) {
        self.batch(size, backlog);
    }
    fn on_event(&mut self, _: &i64, _: Sequence, end_of_batch: bool) -> HandlerResult {
        self.event(end_of_batch)
    }
    fn on_stop(&mut self) {
        self.stopped += 1;
    }
}

impl HandlerMut<i64> for CallLog {
    fn on_start(&mut self) {
        self.start();
    }
    fn on_batch_start(&mut self, size: usize, backlog: usize) {
        self.batch(size, backlog);
    }
    fn on_event(&mut self, _: &mut i64, _: Sequence, end_of_batch: bool) -> HandlerResult {
        self.event(end_of_batch)
    }
    fn on_stop(&mut self) {
        self.stopped += 1;
    }
}

macro_rules! check_life_cycle {
    ($producers:ident, $events:expr) => {
        within("a handler's life cycle", || {
            let (reads, writes) = (CallLog::with_max_batch(4), CallLog::with_max_batch(4));
            let pipeline = disruptor! {
                event: i64;
                ring: 16;
                producers: $producers;
                reads { batch: 4 };
                writes(&mut *) { batch: 4 };
                < reads -> writes >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            (0..$events).for_each(|n| assert_eq!(producer.publish_blank(), n));
            drop(producer);
            let handlers = running.join().expect("no stage fails");
            for diary in [handlers.reads, handlers.writes] {
                assert_eq!((diary.started, diary.stopped), (1, 1));
                assert_eq!((diary.events, diary.announced), ($events as usize, $events as usize));
                assert_eq!(diary.batches, diary.closed);
            }
        })
    };
}

#[test]
fn a_handler_gets_its_life_cycle_calls_in_order() {
    check_life_cycle!(single, 1_000);
    check_life_cycle!(multi, 1_000);
}

#[test]
fn a_handler_without_events_still_gets_start_and_stop() {
    check_life_cycle!(single, 0);
    check_life_cycle!(multi, 0);
}

/// The handler gets a wrapping batch in two slices, but only the very last event has the end-of-batch flag.
#[test]
fn a_batch_that_wraps_around_the_ring_is_announced_and_closed_once() {
    macro_rules! scenario {
        ($producers:ident) => {
            within("a batch around the wrap", || {
                let gate = Gate::default();
                let reads = CallLog { gate: Some(gate.clone()), ..CallLog::with_max_batch(8) };
                let writes = CallLog::with_max_batch(8);
                let pipeline = disruptor! {
                    event: i64;
                    ring: 8;
                    producers: $producers;
                    writes(&mut *);
                    < reads -> writes >
                };
                let (mut producer, running) = pipeline.spawn().expect("starts");
                assert_eq!(producer.publish_blank(), 0);
                gate.reached();
                assert_eq!(producer.publish_batch(7, |_| {}).expect("open"), 1..8);
                gate.open();
                let monitor = running.monitor();
                let both_handled = |events| monitor.stages().iter().all(|stage| stage.cursor == events);
                until("both stages have handled the first ring", || both_handled(8));
                // This batch begins in the middle of the ring.
                assert_eq!(producer.publish_batch(3, |_| {}).expect("open"), 8..11);
                until("both stages have handled three more events", || both_handled(11));
                assert_eq!(producer.publish_batch(7, |_| {}).expect("open"), 11..18);
                drop(producer);
                let handlers = running.join().expect("no stage fails");
                assert_eq!((handlers.reads.events, handlers.writes.events), (18, 18));
                if stringify!($producers) == "single" {
                    // The batches have one, seven, three and seven events. With several producers, a batch
                    // may become visible event by event, so the number of batches is deterministic only with
                    // a single producer.
                    assert_eq!(handlers.reads.batches, 4);
                }
            })
        };
    }
    scenario!(single);
    scenario!(multi);
}
