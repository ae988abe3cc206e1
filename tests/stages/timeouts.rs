//! Timeouts of handlers that get no events, while the ring is never quiet for as long as the limit.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::common::{Publishing, within};
use disruptor_pipeline::wait::{Idle, TimeoutBlocking, Wait};
use disruptor_pipeline::{Filter, Handler, HandlerResult, Sequence, disruptor};

const LIMIT: Duration = Duration::from_millis(20);

/// A number that belongs to another worker than 0.
const OTHER: u64 = 2;

/// Names a limit but never reports a timeout itself. A pause of the producer then can't pass the test.
#[derive(Clone)]
struct NeverQuiet(TimeoutBlocking);

impl Wait for NeverQuiet {
    const BLOCKS: bool = true;
    const TIMES_OUT: bool = true;

    fn idle(&mut self, _: u32) -> Idle {
        Idle::Park(None)
    }

    fn timeout_limit(&self) -> Option<Duration> {
        self.0.timeout_limit()
    }
}

/// Counts its timeouts, and checks that none comes early.
#[derive(Clone, Default)]
struct Flusher {
    last_event: Option<Instant>,
    timeouts: Arc<AtomicU32>,
}

impl Handler<u64> for Flusher {
    fn on_event(&mut self, number: &u64, _: Sequence, _: bool) -> HandlerResult {
        assert_eq!(self.last_event, None, "the handler of the 0 gets no other number");
        if *number == 0 {
            self.last_event = Some(Instant::now());
        }
        Ok(())
    }

    fn on_timeout(&mut self, _: Sequence) {
        if let Some(last_event) = self.last_event {
            assert!(last_event.elapsed() >= LIMIT * (self.timeouts.fetch_add(1, Relaxed) + 1));
        }
    }
}

/// Publishes a 0, and then other numbers until its handler has had two timeouts.
macro_rules! times_out {
    ($name:ident, $flush:ident, $($declaration:tt)*) => {
        #[test]
        fn $name() {
            within("two timeouts", || {
                let $flush = Flusher::default();
                let timeouts = Arc::clone(&$flush.timeouts);
                let pipeline = disruptor! {
                    event: u64;
                    wait: NeverQuiet(TimeoutBlocking::with_limit(LIMIT));
                    $($declaration)*
                };
                let feed = pipeline.run(|producer| {
                    producer.publish_value(0);
                    while timeouts.load(Relaxed) < 2 {
                        producer.publish_value(OTHER);
                    }
                });
                feed.expect("no stage fails");
            });
        }
    };
}

fn zeroes(number: &u64, _: Sequence, _: bool) -> Filter {
    if *number == 0 { Filter::Pass } else { Filter::Withhold }
}

times_out!(withheld_events_do_not_postpone_a_timeout, flush, < zeroes -> flush >);
times_out!(a_stage_that_is_fused_to_a_filter_times_out, flush, < zeroes + flush >);
times_out!(
    events_of_other_workers_do_not_postpone_a_timeout,
    flush,
    flush { shard: |number| *number };
    < [flush; 2] >
);
