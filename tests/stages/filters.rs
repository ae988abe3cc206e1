//! Stages that withhold events: which events downstream stages see, and where their batches end.

use std::sync::{Arc, Mutex};

use crate::common::{Gate, Locked, Publishing, drop_and_join, join_stages, shared_list, within};
use disruptor_pipeline::{
    Decision, Filter, Handler, HandlerMut, HandlerResult, Monitor, Poll, Release, Sequence, disruptor,
};

/// Records the events that a stage sees. Asserts that each batch has the announced size and that its last
/// event has the end-of-batch flag.
#[derive(Clone, Default)]
struct Seen {
    events: Arc<Mutex<Vec<Sequence>>>,
    in_batch: usize,
}

impl Seen {
    fn all(&self) -> Vec<Sequence> {
        self.events.locked().clone()
    }
}

impl Handler<i64> for Seen {
    fn on_batch_start(&mut self, size: usize, _: usize) {
        assert_eq!(self.in_batch, 0, "the batch before was never closed");
        self.in_batch = size;
    }

    fn on_event(&mut self, event: &i64, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        assert_eq!(*event, sequence);
        self.events.locked().push(sequence);
        self.in_batch -= 1;
        assert_eq!(end_of_batch, self.in_batch == 0, "at {sequence}");
        Ok(())
    }
}

/// Publishes events whose value is their sequence, and joins the pipeline. The gate blocks the stage at the
/// first event, so that the rest of the first lap forms one batch.
macro_rules! publish {
    ($events:expr, $gate:expr, $pipeline:expr) => {{
        let (mut producer, running) = $pipeline.spawn().expect("starts");
        let publish = |sequence| producer.publish(|event| *event = sequence).map(drop).expect("open");
        let (gate, mut publish): (&Gate, _) = (&$gate, publish);
        publish(0);
        gate.reached();
        (1..8).for_each(&mut publish);
        gate.open();
        (8..$events).for_each(publish);
        drop(producer);
        let monitor = running.monitor();
        join_stages(running);
        monitor
    }};
}

fn withheld(monitor: &Monitor, stage: &str) -> u64 {
    let stages = monitor.snapshot().stages;
    stages.into_iter().find(|row| row.stage == stage).expect("there is one").counters.withheld
}

const EVENTS: i64 = 100;

fn odd(events: i64) -> Vec<Sequence> {
    (0..events).filter(|sequence| sequence % 2 == 1).collect()
}

fn check_only_odd_pass(sequence: Sequence) -> Filter {
    if sequence % 2 == 1 { Filter::Pass } else { Filter::Withhold }
}

/// Asserts that `after` sees only odd sequences when `work` withholds the even ones, with a single producer
/// and with several.
macro_rules! check_only_odd_pass {
    ($gate:ident, $($work:tt)*) => {
        check_only_odd_pass!(@ single, $gate, $($work)*);
        check_only_odd_pass!(@ multi, $gate, $($work)*);
    };
    (@ $producers:ident, $gate:ident, $($work:tt)*) => {
        within(stringify!($($work)*), || {
            let (gate, after) = (Gate::default(), Seen::default());
            let ($gate, seen) = (gate.clone(), after.clone());
            let pipeline = disruptor! {
                event: i64;
                ring: 8;
                producers: $producers;
                $($work)*
                < work -> after >
            };
            let monitor = publish!(EVENTS, gate, pipeline);
            assert_eq!(seen.all(), odd(EVENTS));
            assert_eq!(withheld(&monitor, "work"), EVENTS as u64 / 2);
            assert_eq!(withheld(&monitor, "after"), 0);
        })
    };
}

#[test]
fn a_function_that_returns_a_filter_withholds_events() {
    check_only_odd_pass!(gate, work = move |_, sequence, _| {
        gate.pass();
        check_only_odd_pass(sequence)
    };);
    check_only_odd_pass!(gate, work(sequence) = move |sequence| {
        gate.pass();
        check_only_odd_pass(sequence)
    };);
    check_only_odd_pass!(gate, work(&mut *) = move |event| {
        gate.pass();
        Ok::<_, String>(check_only_odd_pass(*event))
    };);
    check_only_odd_pass!(gate, work(&*) { start: |_| () } = move || {
        gate.pass();
        move |event: &i64| check_only_odd_pass(*event)
    };);
}

/// A handler with lifecycle calls that withholds even sequences.
struct Odds {
    gate: Gate,
    last: Sequence,
}

impl Odds {
    fn new(gate: Gate) -> Self {
        Self { gate, last: 0 }
    }

    fn event(&mut self, sequence: Sequence) -> HandlerResult {
        self.gate.pass();
        self.last = sequence;
        Ok(())
    }
}

impl Handler<i64> for Odds {
    fn on_event(&mut self, _: &i64, sequence: Sequence, _: bool) -> HandlerResult {
        self.event(sequence)
    }

    fn withholds(&mut self) -> bool {
        self.last % 2 == 0
    }
}

impl HandlerMut<i64> for Odds {
    fn on_event(&mut self, _: &mut i64, sequence: Sequence, _: bool) -> HandlerResult {
        self.event(sequence)
    }

    fn withholds(&mut self) -> bool {
        self.last % 2 == 0
    }
}

#[test]
fn a_handler_that_withholds_hides_events_from_later_stages() {
    check_only_odd_pass!(gate, work = Odds::new(gate););
    check_only_odd_pass!(gate, work(&mut *) = Odds::new(gate););
}

fn fails_at_even(gate: Gate) -> impl FnMut(Sequence) -> Result<(), &'static str> {
    move |sequence| {
        gate.pass();
        if sequence % 2 == 0 { Err("even") } else { Ok(()) }
    }
}

#[test]
fn the_withhold_policy_hides_events_that_a_handler_fails_on() {
    check_only_odd_pass!(gate, work(sequence) { on_error: withhold } = fails_at_even(gate););
    check_only_odd_pass!(gate, on_error: Withhold; work(sequence) = fails_at_even(gate););
    check_only_odd_pass!(
        gate,
        work(sequence) { on_error: retry(Retry::times(2).then(Withhold)) } = fails_at_even(gate);
    );
    check_only_odd_pass!(gate, work(sequence) { on_error: |_| Decision::Withhold } = fails_at_even(gate););
}

/// A retry handles the batch's events again, so only the last attempt decides which events are withheld.
#[test]
fn a_retry_decides_again_which_events_are_withheld() {
    within("a retry", || {
        let (gate, after) = (Gate::default(), Seen::default());
        let (held, seen, mut tries) = (gate.clone(), after.clone(), 0);
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            work(sequence, end_of_batch) { on_error: retry(1) } = move |sequence, _| {
                held.pass();
                match sequence {
                    5 if tries == 0 => {
                        tries = 1;
                        Err("not yet")
                    }
                    // The first attempt withholds events 2 and 4. The second attempt withholds events 3 and
                    // 4.
                    2 if tries == 0 => Ok(Filter::Withhold),
                    3 if tries == 1 => Ok(Filter::Withhold),
                    4 => Ok(Filter::Withhold),
                    _ => Ok(Filter::Pass),
                }
            };
            < work -> after >
        };
        let monitor = publish!(8, gate, pipeline);
        assert_eq!(seen.all(), [0, 1, 2, 5, 6, 7]);
        assert_eq!(withheld(&monitor, "work"), 2);
    });
}

#[test]
fn a_slice_is_withheld_whole_and_later_slices_omit_withheld_events() {
    within("slices", || {
        let (gate, slices) = (Gate::default(), shared_list());
        let (held, seen) = (gate.clone(), Arc::clone(&slices));
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            first(&[*]) = move |events: &[i64]| {
                held.pass();
                if events[0] == 0 { Filter::Withhold } else { Filter::Pass }
            };
            second(sequence) = |sequence| if sequence == 4 { Filter::Withhold } else { Filter::Pass };
            third(&[*], end_of_batch) = move |events, end| {
                seen.locked().push((events.to_vec(), end));
            };
            < first -> second -> third >
        };
        publish!(8, gate, pipeline);
        // Compare only the concatenated events, because the slice boundaries depend on how `second` happens
        // to batch them.
        let seen: Vec<_> = slices.locked().iter().flat_map(|(events, _)| events.clone()).collect();
        assert_eq!(seen, [1, 2, 3, 5, 6, 7]);
        assert!(slices.locked().iter().all(|(events, _)| !events.contains(&4)));
        assert!(slices.locked().last().is_some_and(|(_, end)| *end));
    });
}

/// Withholds every event whose sequence is a multiple of `every`, and records what it sees.
fn filter(every: i64, seen: &Seen) -> impl FnMut(Sequence) -> Filter + use<> {
    let seen = seen.clone();
    move |sequence| {
        seen.events.locked().push(sequence);
        if sequence % every == 0 { Filter::Withhold } else { Filter::Pass }
    }
}

/// `b` and `c` run in parallel after `a`; `d` waits for both.
#[test]
fn parallel_filters_do_not_affect_each_other_and_a_later_stage_sees_what_both_pass() {
    within("a diamond", || {
        let (gate, seen) = (Gate::default(), [0; 3].map(|_| Seen::default()));
        let (held, [b, c, d]) = (gate.clone(), seen.clone());
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            a(sequence) = move |sequence| {
                held.pass();
                if sequence % 5 == 0 { Filter::Withhold } else { Filter::Pass }
            };
            b(sequence) = filter(2, &b);
            c(sequence) = filter(3, &c);
            < a -> (b, c) -> d >
        };
        publish!(EVENTS, gate, pipeline);
        let pass = |filters: &[i64]| -> Vec<_> {
            (0..EVENTS).filter(|sequence| filters.iter().all(|every| sequence % every != 0)).collect()
        };
        assert_eq!(seen.map(|seen| seen.all()), [pass(&[5]), pass(&[5]), pass(&[2, 3, 5])]);
    });
}

#[test]
fn a_fused_stage_sees_only_what_the_stages_before_it_pass() {
    within("fused stages", || {
        let (gate, [b, d]) = (Gate::default(), [0; 2].map(|_| Seen::default()));
        let (held, seen) = (gate.clone(), [b.clone(), d.clone()]);
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            a(sequence) = move |sequence| {
                held.pass();
                if sequence % 2 == 0 { Filter::Withhold } else { Filter::Pass }
            };
            c(sequence) = |sequence| if sequence % 3 == 0 { Filter::Withhold } else { Filter::Pass };
            < a + b + c -> d >
        };
        let monitor = publish!(EVENTS, gate, pipeline);
        let both = (0..EVENTS).filter(|sequence| sequence % 2 != 0 && sequence % 3 != 0).collect();
        assert_eq!(seen.map(|seen| seen.all()), [odd(EVENTS), both]);
        assert_eq!((withheld(&monitor, "a"), withheld(&monitor, "b")), (50, 0));
        // `c` withholds every third of the odd sequences.
        assert_eq!(withheld(&monitor, "c"), 17);
    });
}

#[test]
fn shard_workers_withhold_events_and_omit_withheld_ones() {
    within("shards", || {
        let (gate, [work, after]) = (Gate::default(), [0; 2].map(|_| Seen::default()));
        let (held, seen) = (gate.clone(), [work.clone(), after.clone()]);
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            first(sequence) = move |sequence| {
                held.pass();
                if sequence % 7 == 0 { Filter::Withhold } else { Filter::Pass }
            };
            filter(sequence) = check_only_odd_pass;
            < first -> [filter; 3] -> [work; 2] -> after >
        };
        let monitor = publish!(EVENTS, gate, pipeline);
        let expected: Vec<_> = odd(EVENTS).into_iter().filter(|sequence| sequence % 7 != 0).collect();
        let [mut work, after] = seen.map(|seen| seen.all());
        work.sort_unstable();
        assert_eq!([work, after], [expected.clone(), expected]);
        // `filter` withholds the 50 even events, except for 8 that `first` has already withheld: 0, 14, 28
        // and so on.
        assert_eq!(withheld(&monitor, "filter"), 50 - 8);
    });
}

#[test]
fn a_poller_omits_withheld_events() {
    within("pollers", || {
        let pipeline = disruptor! {
            event: i64;
            ring: 16;
            work(sequence) = check_only_odd_pass;
            polled { poll: release };
            after(sequence) = |sequence| assert_eq!(sequence % 2, 1);
            < work -> polled -> after >
        };
        let (mut producer, running, pollers) = pipeline.spawn_with_pollers().expect("starts");
        let (monitor, mut polled) = (running.monitor(), pollers.polled);
        let mut seen = Vec::new();
        for round in 0..5 {
            (16 * round..16 * (round + 1)).for_each(|event| {
                producer.publish(|slot| *slot = event).map(drop).expect("open");
            });
            crate::common::until("all are there", || {
                monitor.stage("work").is_some_and(|work| work.cursor == 16 * (round + 1))
            });
            let mut last = false;
            let mut handle = |event: &i64, sequence, end| {
                assert_eq!(*event, sequence);
                seen.push(sequence);
                last = end;
            };
            assert_eq!(polled.take(5).poll(&mut handle).expect("open"), Poll::Handled(2));
            assert_eq!(polled.poll(&mut handle).expect("open"), Poll::Handled(6));
            assert!(last, "the last event that is seen closes the batch");
        }
        assert_eq!(seen, odd(80));
        // After the poller is dropped, the downstream stage continues and still doesn't see the withheld
        // events.
        producer.publish_values(80..90);
        drop_and_join((polled, producer), running);
        assert_eq!(monitor.snapshot().stages[2].counters.events, 45);
    });
}

/// A withheld event still occupies its slot, so `clear` must get it.
#[test]
fn clear_gets_withheld_events_too() {
    within("clear", || {
        let cleared = shared_list();
        let seen = Arc::clone(&cleared);
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            clear: move |event: &mut i64| seen.locked().push(*event);
            work(sequence) = check_only_odd_pass;
            after(sequence) = |sequence| assert_eq!(sequence % 2, 1);
            < work -> after >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_values(0..EVENTS);
        drop_and_join(producer, running);
        assert_eq!(*cleared.locked(), (0..EVENTS).collect::<Vec<_>>());
    });
}

/// The handler withholds some events and releases others before its batch ends.
#[test]
fn an_early_release_does_not_show_withheld_events() {
    struct Both(Odds);
    impl Handler<i64> for Both {
        fn on_event(&mut self, _: &i64, sequence: Sequence, _: bool) -> HandlerResult {
            self.0.event(sequence)
        }
        fn releases(&mut self) -> bool {
            self.0.last % 3 == 0
        }
        fn withholds(&mut self) -> bool {
            self.0.last % 2 == 0
        }
    }
    check_only_odd_pass!(gate, work = Both(Odds::new(gate)););
    assert_eq!(Release::default(), Release::AtEnd);
}

/// With `skip`, downstream stages read stale fields from the slot's previous event, so they silently get a
/// wrong price.
#[test]
fn skip_shows_stale_fields_to_later_stages_and_withhold_hides_the_event() {
    #[derive(Default)]
    struct Tick {
        raw: String,
        price: u64,
    }
    fn parse(raw: &str, price: &mut u64) -> Result<(), std::num::ParseIntError> {
        *price = raw.parse()?;
        Ok(())
    }
    macro_rules! prices {
        ($policy:ident) => {{
            let mut prices = Vec::new();
            let pipeline = disruptor! {
                event: Tick;
                ring: 2;
                parse(&raw, &mut price) { on_error: $policy } = |raw, price| parse(raw, price);
                book(&price) = |price| prices.push(*price);
                < parse -> book >
            };
            let fed = pipeline.run(|producer| {
                for line in ["10", "20", "garbage", "40"] {
                    producer.publish(|tick| line.clone_into(&mut tick.raw)).map(drop).expect("open");
                }
            });
            fed.map(drop).expect("no stage fails");
            prices
        }};
    }
    assert_eq!(prices!(skip), [10, 20, 10, 40]);
    assert_eq!(prices!(withhold), [10, 20, 40]);
}
