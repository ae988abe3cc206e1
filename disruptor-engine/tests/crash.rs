//! Kills a stream's process at any step, on a simulated disk that loses all unsynced writes.

use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::Duration;

use disruptor_crash::{Harness, Run, directory, tell};
use disruptor_engine::{
    Condition, Error, GroupOptions, Message, Options, Retention, Sequence, Start, Stream,
};

const EVENTS: Sequence = 400;

fn open(directory: &Path) -> Result<Stream, Error> {
    let options = Options::new().segment_size(16 << 10).max_event(4 << 10).ring(32).window(8 << 10);
    let options = options.keep(Retention::All).position_interval(Duration::ZERO);
    options.open(directory.join("stream"))
}

/// The child process runs two publishers and a named consumer. They report the events that they consider
/// committed or handled.
#[test]
fn child() {
    let Some(directory) = directory() else { return };
    let stream = open(&directory).expect("opened");
    thread::scope(|scope| {
        for (name, pause) in [("a", 7), ("b", 1)] {
            let mut publisher = stream.publisher();
            scope.spawn(move || {
                for number in 0..EVENTS / 2 {
                    let id = format!("{name}{number}");
                    let receipt = publisher.publish(Message::new(&id).id(&id)).expect("published");
                    if number % pause == 0 {
                        tell(format!("committed {} {id}", receipt.wait().expect("committed")));
                    }
                }
            });
        }
        let mut consumer = stream.named("billing", Start::First).expect("joined");
        for _ in 0..EVENTS {
            let sequence = consumer.next().expect("readable").expect("it comes").sequence;
            tell(format!("handled {sequence}"));
        }
        consumer.done().expect("stored");
    });
}

/// Returns the sequences that the child reported under this keyword, each with the rest of its line.
fn reported<'a>(run: &'a Run, word: &'a str) -> impl Iterator<Item = (Sequence, &'a str)> {
    let lines = run.told.iter().filter_map(move |line| line.strip_prefix(word)?.strip_prefix(' '));
    lines.map(|line| {
        let (sequence, rest) = line.split_once(' ').unwrap_or((line, ""));
        (sequence.parse().expect("a number"), rest)
    })
}

fn check(run: &Run) -> Result<(), String> {
    let stream = open(&run.directory).map_err(|error| error.to_string())?;
    let mut events = Vec::new();
    let mut reader = stream.consumer(Start::First);
    while let Some(event) = reader.try_next().map_err(|error| error.to_string())? {
        if event.sequence != events.len() as Sequence {
            return Err(format!("sequence {} comes after {} events", event.sequence, events.len()));
        }
        events.push(event.id().expect("each has one").to_owned());
    }
    for (sequence, id) in reported(run, "committed") {
        if events.get(sequence as usize).is_none_or(|found| found != id) {
            return Err(format!("{id} was committed as {sequence}, and there are {events:?}"));
        }
    }
    for name in ["a", "b"] {
        let numbers = events.iter().filter_map(|id| id.strip_prefix(name)?.parse::<usize>().ok());
        if !numbers.eq(0..events.iter().filter(|id| id.starts_with(name)).count()) {
            return Err(format!("events of publisher {name} are lost, doubled or out of order: {events:?}"));
        }
    }
    // Handled events must have been committed, and the consumer must resume without a gap.
    let handled = reported(run, "handled").map(|(sequence, _)| sequence);
    let handled: Range<Sequence> = 0..handled.enumerate().try_fold(0, |next, (place, sequence)| {
        let due = place as Sequence;
        if sequence == due { Ok(next + 1) } else { Err(format!("{sequence} was handled in place of {due}")) }
    })?;
    let consumer = stream.named("billing", Start::First).map_err(|error| error.to_string())?;
    let goes_on = consumer.next_sequence();
    if goes_on > handled.end || handled.end > events.len() as Sequence {
        return Err(format!("{handled:?} were handled of {}, and it goes on with {goes_on}", events.len()));
    }
    Ok(())
}

#[test]
fn committed_events_and_positions_survive_a_kill_at_every_step() {
    let harness = Harness::of_test("child").passes(3);
    let report = harness.every_kill(check).unwrap_or_else(|error| panic!("{error}"));
    assert!(report.kills > 50, "{report:?}");
}

/// `DISRUPTOR_CRASH_RUNS=1000` sets the number of runs. `SEED` selects different random runs.
#[test]
fn committed_events_and_positions_survive_random_kills() {
    let number =
        |name: &str, usual| std::env::var(name).map_or(usual, |number| number.parse().expect("a number"));
    let seed = testkit::seed(1);
    let runs = number("DISRUPTOR_CRASH_RUNS", 50);
    let report = Harness::of_test("child").random_kills(seed, runs, check);
    let report = report.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert!(report.kills * 2 > runs, "{report:?}");
}

#[test]
fn the_crash_test_fails_if_the_journal_does_not_sync() {
    let broken = Harness::of_test("child").without_syncs_of(".segment").passes(2);
    let found = broken.every_kill(check).expect_err("committed events are lost");
    assert!(matches!(found, disruptor_crash::Error::Check { .. }), "{found}");
}

/// The child process works in a group. It rejects every fifth event, keeps event 3, and acknowledges the others.
#[test]
fn group_child() {
    let Some(directory) = directory() else { return };
    let stream = open(&directory).expect("opened");
    let options = GroupOptions::default().ack_wait(Duration::from_secs(3600));
    let group = stream.create_group("work", &options, Start::First).expect("created");
    tell("created 0");
    for sequence in 0..12 {
        let message = if sequence == 3 { Message::new("").key("kept") } else { Message::new("") };
        stream.publisher().publish(message).expect("published").wait().expect("committed");
        let lease = Some(group.pull(1).expect("pulled").lease());
        tell(format!("pulled {sequence}"));
        match sequence {
            3 => continue,
            _ if sequence % 5 == 0 => group.reject(&[sequence], lease, "no"),
            _ => group.ack(&[sequence], lease),
        }
        .expect("stored");
        tell(format!("finished {sequence}"));
    }
}

fn check_group(run: &Run) -> Result<(), Box<dyn std::error::Error>> {
    let stream = open(&run.directory)?;
    if reported(run, "created").next().is_none() {
        return Ok(());
    }
    let (group, mut dead) = (stream.group("work")?, Vec::new());
    let again = group.pull(100)?.sequences();
    stream.dead_letters()?.read(0, |letter| dead.push(letter.event.sequence))?;
    for sequence in 0..stream.committed() {
        let is = |word| reported(run, word).any(|(told, _)| told == sequence);
        let is_right = match (is("pulled"), is("finished"), again.contains(&sequence)) {
            (true, _, is_again) if sequence == 3 => !is_again,
            (_, true, true) => false,
            (false, _, false) => group.info().pending as usize > again.len(),
            (true, _, false) if sequence % 5 == 0 => {
                dead.contains(&sequence) || group.info().lag > 0 && !is("finished")
            }
            _ => true,
        };
        if !is_right {
            return Err(format!("event {sequence}: {again:?} came again, and {dead:?} are dead").into());
        }
    }
    Ok(())
}

#[test]
fn a_groups_acknowledgements_dead_letters_and_leased_keys_survive_a_kill_at_every_step() {
    let check = |run: &Run| check_group(run).map_err(|error| error.to_string());
    let report = Harness::of_test("group_child").passes(4).every_kill(check);
    assert!(report.unwrap_or_else(|error| panic!("{error}")).kills > 30);
    let broken = Harness::of_test("group_child").without_syncs_of("snapshot.0").passes(4);
    assert!(matches!(broken.every_kill(check), Err(disruptor_crash::Error::Check { .. })));
}

/// The events of a conditional append. They need more than a segment.
const APPEND_EVENTS: usize = 10;

#[test]
fn append_child() {
    let Some(directory) = directory() else { return };
    let stream = open(&directory).expect("opened");
    let (messages, mut last) = ([Message::new(&[7; 3000]); APPEND_EVENTS], None);
    for _ in 0..3 {
        let receipt = stream.publisher().publish_if(Condition::stream(last), &messages).expect("published");
        last = Some(receipt.wait().expect("committed"));
    }
}

#[test]
fn a_kill_leaves_a_conditional_append_whole_or_absent() {
    let check = |run: &Run| match open(&run.directory).map_err(|error| error.to_string())?.committed() {
        events if (events as usize).is_multiple_of(APPEND_EVENTS) => Ok(()),
        events => Err(format!("{events} events are stored")),
    };
    let report = Harness::of_test("append_child").passes(4).every_kill(check);
    assert!(report.unwrap_or_else(|error| panic!("{error}")).kills > 30);
}
