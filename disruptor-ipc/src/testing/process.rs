//! The code that runs in the processes under test.

use std::collections::VecDeque;
use std::env;
use std::fmt::Display;
use std::io::stdin;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;

use disruptor_crash::tell;
use disruptor_runtime::{Monitor, Publisher, Sequence};
use serde::{Deserialize, Serialize};

use super::schedule::PRODUCER;
use super::trace::Event;
use crate::{Error, Options, Processes, Shareable};

/// The environment variable that names the process's role: the producer or a stage.
pub(super) const PART: &str = "DISRUPTOR_FAULTS_PART";
/// The environment variable that holds the name of the ring.
pub(super) const RING: &str = "DISRUPTOR_FAULTS_RING";
/// The environment variable that is set in a free run.
pub(super) const FREE: &str = "DISRUPTOR_FAULTS_FREE";

/// A command from the test to a process.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Order {
    Attach,
    Publish(usize),
    Fill,
    Write(usize),
    Show,
    /// Publishes events until the next command.
    Flow,
    /// Drops the producer.
    End,
    /// Lets handlers handle this number of events.
    Handle(usize),
    /// Lets handlers take all events.
    HandleAll,
    Look,
}

/// A report from a process to the test.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// A handler has received an event, and is waiting for permission to handle it.
    Waits,
    Did(Event),
}

/// The role of a process in a [`FaultTest`](super::FaultTest): either the producer or one stage.
#[derive(Clone, Debug)]
pub struct Part(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    name: String,
    options: Options,
    is_free: bool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    orders: VecDeque<Order>,
    /// The number of events that handlers are currently allowed to handle.
    may_handle: usize,
    may_handle_all: bool,
    monitor: Option<Monitor>,
}

fn say(event: Event) {
    report(&Report::Did(event));
}

fn report(report: &Report) {
    tell(serde_json::to_string(report).expect("a report is data"));
}

impl Part {
    /// Returns the part of this process, if a [`FaultTest`](super::FaultTest) has started it.
    ///
    /// # Panics
    /// If the environment is incomplete.
    #[must_use]
    pub fn of_process() -> Option<Self> {
        let name = env::var(PART).ok()?;
        let folder = disruptor_crash::directory().expect("the test has set it");
        let options = Options::new(env::var(RING).expect("the test has set it")).folder(folder).resume();
        // Let a stage wait indefinitely for its ring to be created. The process can't outlive the test,
        // because it exits when its input from the test is closed.
        let options = options.wait(std::time::Duration::MAX);
        let stages: &[&str] = if name == PRODUCER { &[] } else { &[&name] };
        let options = options.stages(stages.iter().copied());
        let is_free = env::var_os(FREE).is_some();
        let this = Self(Arc::new(Shared {
            name,
            options,
            is_free,
            state: Mutex::default(),
            changed: Condvar::new(),
        }));
        let hears = this.clone();
        thread::spawn(move || hears.hear());
        Some(this)
    }

    /// The name of the stage that this process runs, or [`PRODUCER`].
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Reports that a handler has received this event, with the text to record in the trace. In ordered runs,
    /// this call blocks until a step lets the handler proceed. Call it at the start of the handler.
    pub fn handle(&self, sequence: Sequence, said: impl Display) {
        if !self.0.is_free {
            let mut state = self.state();
            if !state.may_handle_all && state.may_handle == 0 {
                report(&Report::Waits);
                state = self.wait(state, |state| state.may_handle_all || state.may_handle > 0);
            }
            state.may_handle = state.may_handle.saturating_sub(1);
        }
        say(Event::Handled { first: sequence, said: vec![said.to_string()] });
    }

    /// Runs this part until the stream ends. The producer's part creates the ring and publishes events, which
    /// `write` fills in. A stage's part attaches to the ring. `write` also receives the event's sequence.
    ///
    /// # Panics
    /// If the pipeline fails, so that the process exits with an error.
    pub fn play<T>(&self, pipeline: T, write: impl FnMut(&mut <T::Producer as Publisher>::Event, Sequence))
    where
        T: Processes<Event: Shareable, Producer: Publisher>,
    {
        while self.order() != Order::Attach {}
        let options = &self.0.options;
        let started = if self.name() == PRODUCER {
            pipeline.create(options).map(|(producer, running)| {
                let monitor = running.monitor();
                self.state().monitor = Some(monitor.clone());
                say(Event::Attached { next: Some(monitor.published()) });
                self.publish(producer, &monitor, write);
                running
            })
        } else {
            pipeline.attach(options).inspect(|running| {
                self.state().monitor = Some(running.monitor());
                say(Event::Attached { next: None });
            })
        };
        let running = match started {
            Ok(running) => running,
            Err(error) => return refused(&error),
        };
        match running.join() {
            Ok(_) => say(Event::Ended),
            Err(failure) => {
                say(Event::Failed { cause: format!("stage `{}`: {}", failure.stage(), failure.cause()) });
                panic!("{failure}");
            }
        }
    }

    /// Publishes events as the test commands, and then ends the stream.
    fn publish<P: Publisher>(
        &self,
        mut producer: P,
        monitor: &Monitor,
        mut write: impl FnMut(&mut P::Event, Sequence),
    ) {
        loop {
            let order = self.order();
            let events = match order {
                Order::Publish(events) | Order::Write(events) => events,
                Order::Fill => monitor.free_slots(),
                Order::Flow => {
                    let mut next = monitor.published();
                    while self.state().orders.is_empty() {
                        if producer.publish(|event| write(event, next)).is_err() {
                            return;
                        }
                        say(Event::Published { first: next, events: 1 });
                        next += 1;
                    }
                    continue;
                }
                Order::End => return,
                _ => continue,
            };
            let first = monitor.published();
            if events > monitor.free_slots() || events == 0 {
                say(Event::Full);
                continue;
            }
            let published = producer.publish_batch(events, |batch| {
                batch.zip(first..).for_each(|(event, sequence)| write(event, sequence));
                if let Order::Write(_) = order {
                    say(Event::Written { first, events });
                    while self.order() != Order::Show {}
                }
            });
            if published.is_err() {
                return;
            }
            say(Event::Published { first, events });
            if order == Order::Fill {
                say(Event::Full);
            }
        }
    }

    /// Reads commands from the test until the test ends.
    fn hear(&self) {
        for line in stdin().lines().map_while(Result::ok) {
            let Ok(order) = serde_json::from_str(&line) else { continue };
            let mut state = self.state();
            match order {
                Order::Handle(events) => state.may_handle += events,
                Order::HandleAll => state.may_handle_all = true,
                Order::Look => {
                    let Some(monitor) = &state.monitor else { continue };
                    let state = monitor.snapshot().state.into();
                    say(Event::Sees { published: monitor.published(), state });
                }
                order => state.orders.push_back(order),
            }
            self.0.changed.notify_all();
        }
        // The test has exited, so nothing else would stop this process.
        std::process::exit(1);
    }

    fn order(&self) -> Order {
        let mut state = self.wait(self.state(), |state| !state.orders.is_empty());
        state.orders.pop_front().expect("there is one")
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(
        &'a self,
        state: MutexGuard<'a, State>,
        is_so: impl Fn(&State) -> bool,
    ) -> MutexGuard<'a, State> {
        self.0.changed.wait_while(state, |state| !is_so(state)).unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reports only the error's variant name. The full message may contain a process id, which would make traces
/// differ between runs.
fn refused(error: &Error) {
    eprintln!("{error}");
    let name = format!("{error:?}");
    let end = name.find(|letter: char| !letter.is_alphanumeric()).unwrap_or(name.len());
    say(Event::Refused { error: name[..end].to_owned() });
}
