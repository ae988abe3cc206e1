//! Runs a scenario, and collects what its stages have seen.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use disruptor_pipeline::dynamic::{
    Built, DynamicProducer, Handlers, Many, OnDrop, PollError, Poller, Publication, Stage, Stages,
};
use disruptor_pipeline::wait::{
    Blocking, BusySpin, LiteBlocking, PhasedBackoff, Sleeping, SpinHint, TimeoutBlocking, Yielding,
};
use disruptor_pipeline::{Builder, Closed, Failure, Retry, Running, Skip};

use crate::declared;
use crate::feed::{feeding, polling};
use crate::oracle::{Checker, Event, Findings, Log};
use crate::random::Random;
use crate::scenario::{End, Scenario, Trouble, Waiting};

/// What happened in a run, and what each stage has seen of it.
pub(crate) struct Seen {
    pub(crate) published: Log,
    /// For each stage, the logs of its workers.
    pub(crate) stages: Vec<Vec<Checker>>,
    /// One entry per stage that was added at run time: the first sequence that the stage must see, and its
    /// log.
    pub(crate) guests: Vec<(i64, Checker)>,
    /// For each producer, how many events were definitely published before the pipeline was told to stop.
    /// Without an explicit stop, that is all events.
    pub(crate) before_end: Vec<u64>,
    pub(crate) failure: Option<Failure>,
}

/// Evaluates `$call` with the chosen wait strategy bound to `$wait`.
macro_rules! with_wait {
    ($waiting:expr, $wait:ident => $call:expr) => {
        match $waiting {
            Waiting::BusySpin => {
                let $wait = BusySpin;
                $call
            }
            Waiting::SpinHint => {
                let $wait = SpinHint;
                $call
            }
            Waiting::Yielding => {
                let $wait = Yielding::default();
                $call
            }
            Waiting::Sleeping => {
                let $wait = Sleeping::default();
                $call
            }
            Waiting::Blocking => {
                let $wait = Blocking::default();
                $call
            }
            Waiting::LiteBlocking => {
                let $wait = LiteBlocking::default();
                $call
            }
            Waiting::TimeoutBlocking => {
                let $wait = TimeoutBlocking::with_limit(Duration::from_micros(300));
                $call
            }
            Waiting::PhasedBackoff => {
                let $wait = PhasedBackoff::before(Blocking::default());
                $call
            }
        }
    };
}

/// Publishes with the producer of a built pipeline.
fn feed<P: Publication + 'static>(
    scenario: &Scenario,
    id: u64,
    mut producer: DynamicProducer<Event, P>,
    mut random: Random,
    published: &Mutex<Log>,
    progress: &AtomicU64,
) -> Option<Closed> {
    feeding!(scenario, id, producer, random, published, progress)
}

/// Runs a scenario to its end.
pub(crate) fn run(scenario: &Scenario, findings: &Findings) -> Seen {
    let done: Vec<Arc<AtomicI64>> = scenario.stages.iter().map(|_| Arc::default()).collect();
    if let Some(shape) = scenario.shape {
        return declared::run(shape, scenario, &done, findings);
    }
    if scenario.producers == 1 {
        let mut builder = Builder::single(scenario.ring, Event::default);
        let checkers = add_stages(&mut builder, scenario, &done, findings);
        drive(scenario, builder.build().expect("it can be built"), checkers, findings, |producer, _| {
            vec![producer]
        })
    } else {
        let mut builder = Builder::<Event, Many>::multi(scenario.ring, Event::default);
        let checkers = add_stages(&mut builder, scenario, &done, findings);
        let clones = |producer: DynamicProducer<Event, Many>, count| {
            let mut all: Vec<_> = (1..count).map(|_| producer.clone()).collect();
            all.push(producer);
            all
        };
        drive(scenario, builder.build().expect("it can be built"), checkers, findings, clones)
    }
}

/// Adds the scenario's stages to the builder. Returns the names and checkers of the polled ones.
fn add_stages<P: Publication + 'static>(
    builder: &mut Builder<Event, P>,
    scenario: &Scenario,
    done: &[Arc<AtomicI64>],
    findings: &Findings,
) -> Vec<(String, Checker)> {
    with_wait!(scenario.producer_wait, wait => builder.producer_wait(wait));
    builder.room_for(64).wake_ups();
    let mut polled = vec![];
    for (at, stage) in scenario.stages.iter().enumerate() {
        let before: Vec<_> = scenario.watched_before(at).map(|at| Arc::clone(&done[at])).collect();
        let checker = |name: String| {
            Checker::new(name, findings, Arc::clone(&done[at]), before.clone()).with_behaviour(
                stage.releases,
                stage.slow,
                stage.trouble,
            )
        };
        let name = format!("s{at}");
        let mut described = if stage.poller {
            polled.push((name.clone(), checker(name.clone())));
            Stage::poller(name.as_str(), OnDrop::Release)
        } else if stage.workers > 1 {
            Stage::pool(name.as_str(), (0..stage.workers).map(|worker| checker(format!("s{at}[{worker}]"))))
        } else {
            Stage::new(name.as_str(), checker(name.clone()))
        };
        described = with_wait!(stage.wait, wait => described.wait(wait));
        described = match stage.trouble {
            Some(Trouble::Skips(_)) => described.on_error(Skip),
            Some(Trouble::Retries(_)) => described.on_error(Retry::times(3)),
            _ => described,
        };
        if let Some(batch) = stage.batch.filter(|_| !stage.poller) {
            described = described.batch(batch);
        }
        if stage.after.is_empty() {
            builder.handle_events_with([described]);
        } else {
            builder.after(stage.after.iter().map(|at| format!("s{at}"))).then([described]);
        }
    }
    polled
}

/// Publishes in all possible ways, until everything is published or the pipeline is closed.
pub(crate) type Feed<'a> = Box<dyn FnOnce(Random, &Mutex<Log>, &AtomicU64) -> Option<Closed> + Send + 'a>;

/// Polls until the stream ends or the poller is dropped. Returns the stage's name, and what it has seen.
pub(crate) type Polls<'a> = Box<dyn FnOnce(Random) -> (String, Checker) + Send + 'a>;

/// Adds and removes stages until everything is published.
type Visits<'a> = Box<dyn FnOnce(Random, &AtomicBool) -> Vec<(i64, Checker)> + Send + 'a>;

fn drive<P: Publication + 'static>(
    scenario: &Scenario,
    built: Built<Event, P>,
    polled: Vec<(String, Checker)>,
    findings: &Findings,
    producers: impl Fn(DynamicProducer<Event, P>, usize) -> Vec<DynamicProducer<Event, P>>,
) -> Seen {
    let added_to = built.stages();
    let (producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
    let mut polls: Vec<Polls<'_>> = vec![];
    for (name, checker) in polled {
        let poller = pollers.take(&name).expect("it was declared");
        let leaves = scenario.leaves(&name);
        polls.push(Box::new(move |random| (name, poll(poller, checker, random, leaves))));
    }
    let mut feeds: Vec<Feed<'_>> = vec![];
    for (id, producer) in (0..).zip(producers(producer, scenario.producers)) {
        feeds.push(Box::new(move |random, published, progress| {
            feed(scenario, id, producer, random, published, progress)
        }));
    }
    let visits: Option<Visits<'_>> = (scenario.changes > 0).then(|| -> Visits<'_> {
        Box::new(move |random, fed| visit(scenario, &added_to, findings, random, fed))
    });
    run_threads(scenario, findings, running, feeds, polls, visits, |mut handlers, watched| {
        (0..scenario.stages.len()).map(|at| checkers(&mut handlers, watched, &format!("s{at}"))).collect()
    })
}

/// Starts all threads, ends the pipeline as the scenario says, and collects what the stages have seen.
pub(crate) fn run_threads<H>(
    scenario: &Scenario,
    findings: &Findings,
    running: Running<H>,
    feeds: Vec<Feed<'_>>,
    polls: Vec<Polls<'_>>,
    visits: Option<Visits<'_>>,
    collect: impl FnOnce(H, &mut Vec<(String, Checker)>) -> Vec<Vec<Checker>>,
) -> Seen {
    let monitor = running.monitor();
    let mut random = Random::new(!scenario.seed);
    let published = Mutex::new(Log::new());
    let progress: Vec<AtomicU64> = (0..scenario.producers).map(|_| AtomicU64::new(0)).collect();
    let fed = AtomicBool::new(false);
    let mut before_end = vec![scenario.events; scenario.producers];
    let (mut guests, mut watched) = (vec![], vec![]);
    let mut ended = None;
    thread::scope(|scope| {
        let polls: Vec<_> = polls
            .into_iter()
            .map(|poll| {
                let random = random.fork();
                scope.spawn(move || poll(random))
            })
            .collect();
        let feeds: Vec<_> = feeds
            .into_iter()
            .zip(&progress)
            .map(|(feed, progress)| {
                let (published, random) = (&published, random.fork());
                scope.spawn(move || feed(random, published, progress))
            })
            .collect();
        let visits = visits.map(|visits| {
            let (fed, random) = (&fed, random.fork());
            scope.spawn(move || visits(random, fed))
        });
        let reached = |when: u64| {
            while progress[0].load(Ordering::Acquire) < when && !feeds[0].is_finished() {
                thread::yield_now();
            }
            progress.iter().map(|progress| progress.load(Ordering::Acquire)).collect::<Vec<_>>()
        };
        let mut running = Some(running);
        match scenario.end {
            End::Join => {}
            End::Drain(when) => {
                before_end = reached(when);
                monitor.drain();
            }
            End::Halt(when) => {
                reached(when);
                before_end.fill(0);
                monitor.halt();
            }
            End::Drop(when) => {
                before_end = reached(when);
                drop(running.take());
            }
        }
        for feed in feeds {
            if let Some(closed) = feed.join().expect("a feed does not panic") {
                check_reason(scenario, &closed, findings);
            }
        }
        fed.store(true, Ordering::Release);
        guests = visits.map_or(vec![], |visits| visits.join().expect("visits do not panic"));
        watched = polls.into_iter().map(|poll| poll.join().expect("a poller does not panic")).collect();
        ended = running.map(Running::finish);
    });
    let mut seen = Seen {
        published: published.into_inner().expect("no panic"),
        stages: vec![],
        guests,
        before_end,
        failure: None,
    };
    let Some((handlers, verdict)) = ended else {
        // A pipeline that was dropped doesn't return its handlers.
        return seen;
    };
    seen.failure = verdict.err();
    seen.stages = collect(handlers, &mut watched);
    seen
}

fn checkers(handlers: &mut Handlers, watched: &mut Vec<(String, Checker)>, name: &str) -> Vec<Checker> {
    if let Some(at) = watched.iter().position(|(known, _)| known == name) {
        return vec![watched.remove(at).1];
    }
    handlers.take_workers(name).expect("each stage gives its checkers back")
}

/// Polls with a poller of a built pipeline.
fn poll<P: Publication + 'static>(
    mut poller: Poller<Event, P>,
    mut checker: Checker,
    mut random: Random,
    leaves: Option<usize>,
) -> Checker {
    polling!(poller, checker, random, leaves)
}

/// Adds stages one after the other, and removes each after a while.
fn visit<P: Publication + 'static>(
    scenario: &Scenario,
    stages: &Stages<Event, P>,
    findings: &Findings,
    mut random: Random,
    fed: &AtomicBool,
) -> Vec<(i64, Checker)> {
    let mut guests = vec![];
    for number in 0..scenario.changes {
        let name = format!("guest{number}");
        let checker = Checker::new(name.clone(), findings, Arc::default(), vec![]);
        let after = scenario
            .stages
            .iter()
            .position(|stage| !stage.poller && stage.workers == 1)
            .filter(|_| random.chance(50));
        let waiting = scenario.stages[random.below(scenario.stages.len())].wait;
        let guest = with_wait!(waiting, wait => Stage::new(name.as_str(), checker).wait(wait));
        let from = match stages.add_after(after.map(|at| format!("s{at}")), guest) {
            Ok(from) => from,
            // The pipeline has already ended.
            Err(_) => break,
        };
        for _ in 0..random.below(200) {
            if fed.load(Ordering::Acquire) {
                break;
            }
            thread::yield_now();
        }
        match stages.remove(&name) {
            Ok(mut handlers) => guests.push((from, handlers.take(&name).expect("its own"))),
            Err(_) => break,
        }
    }
    guests
}

/// Checks the reason that a producer gets when the pipeline accepts no more events.
fn check_reason(scenario: &Scenario, closed: &Closed, findings: &Findings) {
    let is_expected = match closed.stage() {
        Some(stage) => scenario.stops().is_some_and(|at| stage == format!("s{at}")),
        None => scenario.end != End::Join,
    };
    if !is_expected || closed.is_halted() && !matches!(scenario.end, End::Halt(_)) {
        findings.add(format!("a producer got the wrong reason: {closed}"));
    }
}
