//! The benchmark's contender for `disruptor-ipc` itself.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use disruptor_ipc::{Elsewhere, Options, Processes, Ring, Shareable};
use disruptor_pipeline::{Handler, HandlerResult, Sequence, disruptor};

use crate::race::{Contender, ring};

/// How long the processes wait for each other.
const LIMIT: Duration = Duration::from_secs(20);

#[derive(Default, Shareable)]
#[repr(C, align(64))]
struct Event {
    number: u64,
    rest: [u64; 6],
    check: u64,
}

impl Event {
    #[inline(always)]
    fn write(&mut self, number: u64) {
        (self.number, self.check) = (number, !number);
    }

    #[inline(always)]
    fn check(&self, sequence: Sequence) {
        assert!(self.number == sequence as u64 && self.check == !self.number, "event {sequence} is torn");
    }
}

disruptor! {
    /// Uses `SpinHint`, so that a spinning thread doesn't slow down the other thread if both run on
    /// hyper-threads of one physical core.
    struct One;
    event: Event;
    ring: 4096;
    wait: SpinHint;
    producer_wait: SpinHint;
    < read >
}

disruptor! {
    struct Three;
    event: Event;
    ring: 4096;
    wait: Yielding;
    producer_wait: Yielding;
    < (a, b, c) >
}

/// How many events this process has read.
static READ: AtomicU64 = AtomicU64::new(0);

/// Returns a stage that reads, checks and counts events.
fn reader(count: &'static AtomicU64) -> impl FnMut(&Event, Sequence, bool) + Send + Clone {
    move |event, sequence, last| {
        event.check(sequence);
        if last {
            // Relaxed: the count is read only after this thread has exited.
            count.store(sequence as u64 + 1, Relaxed);
        }
    }
}

/// Passes events through `disruptor-ipc`.
pub(crate) struct Own;

impl Contender for Own {
    fn write(&self, readers: usize, events: u64, ready: &mut dyn FnMut()) {
        macro_rules! write {
            ($pipeline:expr) => {{
                let (mut producer, running) = $pipeline.pipeline().create(ring("events")).expect("a ring");
                Ring::open(ring("events")).expect("it is there").wait_ready(LIMIT).expect("readers");
                ready();
                for number in 0..events {
                    producer.publish(|event| event.write(number)).expect("it is open");
                }
                drop(producer);
                running.join().expect("no reader fails");
            }};
        }
        if readers == 1 {
            write!(One { read: Elsewhere });
        } else {
            write!(Three { a: Elsewhere, b: Elsewhere, c: Elsewhere });
        }
    }

    fn read(&self, index: usize, events: u64, ready: &mut dyn FnMut()) {
        let options = Options::new(ring("events")).wait(LIMIT);
        // Count the ring's stages to find out whether it was declared with one reader or with three.
        let is_one = loop {
            match Ring::open(ring("events")) {
                Ok(ring) => break ring.owners().len() == 2,
                Err(_) => std::thread::yield_now(),
            }
        };
        if is_one {
            let running = One { read: reader(&READ) }.pipeline().attach(options).expect("it attaches");
            ready();
            running.join().expect("no reader fails");
        } else {
            let options = options.stages([["a", "b", "c"][index]]);
            let read = || reader(&READ);
            let running =
                Three { a: read(), b: read(), c: read() }.pipeline().attach(options).expect("it attaches");
            ready();
            running.join().expect("no reader fails");
        }
        assert_eq!(READ.load(Relaxed), events, "it has read every event");
    }

    fn ping(&self, rounds: u64, ready: &mut dyn FnMut()) -> Vec<u64> {
        let (producer, there) = One { read: Elsewhere }.pipeline().create(ring("there")).expect("a ring");
        ready();
        let ping = Ping { producer: Some(producer), rounds, sent: Instant::now(), times: Vec::new() };
        let back = One { read: ping }.pipeline().attach(ring("back")).expect("it attaches");
        let One { read } = back.join().expect("no event is torn");
        there.join().expect("no event is torn");
        read.times
    }

    fn pong(&self, _: u64, ready: &mut dyn FnMut()) {
        let (producer, back) = One { read: Elsewhere }.pipeline().create(ring("back")).expect("a ring");
        let pong = One { read: Pong(Some(producer)) }.pipeline();
        let there = pong.attach(Options::new(ring("there")).wait(LIMIT)).expect("it attaches");
        ready();
        there.join().expect("no event is torn");
        back.join().expect("no event is torn");
    }
}

/// Sends the next event when the reply to the previous one arrives.
struct Ping {
    producer: Option<OneProducer>,
    rounds: u64,
    sent: Instant,
    times: Vec<u64>,
}

impl Ping {
    fn send(&mut self, number: u64) {
        self.sent = Instant::now();
        let producer = self.producer.as_mut().expect("it has rounds left");
        producer.publish(|event| event.write(number)).expect("it is open");
    }
}

impl Handler<Event> for Ping {
    fn on_start(&mut self) {
        self.times.reserve(self.rounds as usize);
        self.send(0);
    }

    fn on_event(&mut self, event: &Event, sequence: Sequence, _: bool) -> HandlerResult {
        // The round-trip time includes reading the reply, whose cache line comes from the other core.
        event.check(sequence);
        self.times.push(self.sent.elapsed().as_nanos() as u64);
        if event.number + 1 < self.rounds {
            self.send(event.number + 1);
        } else {
            // Dropping the producer ends the stream of requests. The other process then ends the stream of
            // replies.
            self.producer = None;
        }
        Ok(())
    }
}

/// Replies to each event.
struct Pong(Option<OneProducer>);

impl Handler<Event> for Pong {
    fn on_event(&mut self, event: &Event, sequence: Sequence, _: bool) -> HandlerResult {
        event.check(sequence);
        let producer = self.0.as_mut().expect("it is dropped at the end");
        producer.publish(|answer| answer.write(event.number))?;
        Ok(())
    }

    fn on_stop(&mut self) {
        self.0 = None;
    }
}
