//! Messages between services.

use std::fs;
use std::path::Path;
use std::time::Duration;

use disruptor_service::simulation::{Fault, Random};
use disruptor_service::{
    Builder, CallError, Caller, ChannelState, ChannelStatus, Channels, Context, Simulation, To, disruptor,
    state_as_json, stored_as_json,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, until};

use crate::bank::options;
use crate::support::{Operate, Prepare, temporary};

const POISON: u64 = 666;
const DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Note {
    /// The service keeps the number.
    Keep(u64),
    /// The service sends `Keep` with this number to its peer.
    Tell(u64),
    /// The services send this back and forth, with a smaller number each time.
    Bounce(u64),
    /// The service schedules `Tell` with this number, for a moment later.
    Schedule(u64),
}

#[derive(Serialize, Deserialize)]
enum OldNote {
    Keep(u64),
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes {
    kept: Vec<u64>,
    told: Vec<u64>,
    callers: Vec<Option<Caller>>,
}

stored_as_json!(Note, OldNote);
state_as_json!(Notes);

impl Notes {
    fn handle(&mut self, note: Note, context: &mut Context, mut send: impl FnMut(Note)) -> u64 {
        match note {
            Note::Keep(number) => {
                assert_ne!(number, POISON, "poisoned");
                self.kept.push(number);
                self.callers.push(context.caller());
            }
            Note::Tell(number) => {
                self.told.push(number);
                send(Note::Keep(number));
            }
            Note::Schedule(number) => context.schedule(number, context.time() + DELAY, &Note::Tell(number)),
            Note::Bounce(0) => self.kept.push(0),
            Note::Bounce(left) => send(Note::Bounce(left - 1)),
        }
        self.kept.len() as u64
    }
}

disruptor! {
    struct Left;
    ring: 16;
    input: note: Note;
    reply: count: u64;
    take(&note, context, right_side: To<RightService>) -> count { state: Notes } =
        |notes, note, context, right_side| notes.handle(*note, context, |note| right_side.send(&note));
    < journal -> replicate -> take >
}

disruptor! {
    struct Right;
    ring: 16;
    input: note: Note;
    reply: count: u64;
    take(&note, left: To<LeftService>, context) -> count { state: Notes } =
        |notes, note, left, context| notes.handle(*note, context, |note| left.send(&note));
    < journal -> replicate -> take >
}

disruptor! {
    struct Old;
    input: note: OldNote;
    reply: count: u64;
    take(&note) -> count = |_| 0;
    < journal -> take >
}

fn left() -> Builder<Left<()>> {
    Left { take: Notes::default() }.service().small().timeout(LONG)
}

fn right() -> Builder<Right<()>> {
    Right { take: Notes::default() }.service().small().timeout(LONG)
}

fn connect(left: &LeftService, right: &RightService) {
    Channels::new().service("left", left).service("right-side", right).connect().expect("connected");
}

fn start(directory: &Path) -> (LeftService, RightService) {
    let left = left().started(directory.join("left"));
    let right = right().started(directory.join("right"));
    connect(&left, &right);
    (left, right)
}

fn channel(left: &LeftService) -> ChannelStatus {
    left.status().channels.remove(0)
}

fn tell(left: &LeftService, numbers: impl IntoIterator<Item = u64>) {
    left.answers(&Vec::from_iter(numbers.into_iter().map(Note::Tell)));
}

fn delivered(left: &LeftService, right: &RightService) -> Vec<u64> {
    until("all messages are delivered", || channel(left).backlog == 0);
    right.read(|notes: &Notes| notes.kept.clone())
}

/// Waits until the sender's log says that all its messages were delivered.
fn wait_until_forgotten(left: &LeftService) {
    let sent = channel(left).sent.to_le_bytes();
    let mut entries = left.log().expect("attached").consumer(disruptor_service::Start::First);
    while let Some(entry) = entries.next_within(LONG).expect("readable") {
        if entry.kind() == Some("service.channel-delivered") && entry.payload().starts_with(&sent) {
            return;
        }
    }
    panic!("the delivery wasn't logged");
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("created");
    for entry in fs::read_dir(from).expect("listed").map(|entry| entry.expect("an entry")) {
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).expect("copied");
        }
    }
}

#[test]
fn each_message_arrives_once_and_in_order_through_crashes_of_both_ends() {
    let scratch = temporary();
    for round in 0..6 {
        let (left, right) = start(scratch.path());
        tell(&left, round * 100..(round + 1) * 100);
        match round % 3 {
            0 => _ = left.snapshot().expect("a snapshot"),
            1 => _ = right.snapshot().expect("a snapshot"),
            _ => {}
        }
        right.detach();
        left.detach();
    }
    let (left, right) = start(scratch.path());
    assert_eq!(delivered(&left, &right), Vec::from_iter(0..600));
    // The channel has waited for `connect`. With nothing left to deliver, that can outlast `delivered`.
    until("the channel runs", || channel(&left).state == ChannelState::Running);
    assert_eq!(channel(&left).sent, 600);
    drop((left, right));
    let verified = self::left().replay(scratch.path().join("left")).verify().expect("replayed");
    assert_eq!(verified.difference, None);
}

#[test]
fn a_cycle_with_more_messages_than_its_rings_and_its_limits_ends() {
    let scratch = temporary();
    let left = left().max_backlog(5).started(scratch.path().join("left"));
    let right = right().max_backlog(5).started(scratch.path().join("right"));
    left.answers(&[Note::Bounce(6); 200]);
    connect(&left, &right);
    until("all have ended", || left.read(|notes: &Notes| notes.kept.len()) == 200);
}

#[test]
fn the_receiver_knows_the_sender_and_no_client_can_pose_as_one() {
    let scratch = temporary();
    let (left, right) = start(scratch.path());
    right.request().caller(&Caller::service("left")).call(&Note::Keep(1)).expect("a reply");
    tell(&left, [2]);
    assert_eq!(delivered(&left, &right), [1, 2]);
    let callers = right.read(|notes: &Notes| notes.callers.clone());
    assert_eq!(callers, [None, Some(Caller::service("left"))]);
}

#[test]
fn a_missing_target_and_one_with_another_input_are_refused() {
    let (left, old) = (left().detached(), Old {}.service().detached());
    let error = |channels: Channels| channels.connect().expect_err("refused").to_string();
    let missing = error(Channels::new().service("left", &left));
    assert!(missing.contains("sends to `right_side`, which isn't among `left`"), "{missing}");
    let other = error(Channels::new().service("left", &left).service("right_side", &old));
    assert!(
        other.contains("::Note` to `right_side`, whose input is") && other.contains("OldNote"),
        "{other}"
    );
}

#[test]
fn a_failed_receiver_fills_the_channel_and_a_skipped_message_uses_up_its_number() {
    let scratch = temporary();
    let left = left().max_backlog(10).started(scratch.path().join("left"));
    let right = right().started(scratch.path().join("right"));
    connect(&left, &right);
    let first = left.call_once("first", &Note::Tell(POISON)).expect("a reply");
    until("the channel waits", || channel(&left).problem.is_some_and(|it| it.contains("poisoned")));
    tell(&left, 0..10);
    let is_refused = |error| matches!(error, CallError::ChannelFull { target, .. } if target == "right_side");
    until("clients are refused", || left.call(&Note::Keep(1)).is_err_and(is_refused));
    assert_eq!(left.call_once("first", &Note::Tell(POISON)), Ok(first), "a retry gets its reply");
    let full = channel(&left);
    assert_eq!((full.state, full.backlog, full.is_full), (ChannelState::Waiting, 11, true));

    right.skip(right.failed_at()).expect("skipped");
    assert_eq!(delivered(&left, &right), Vec::from_iter(0..10));
    until("clients are admitted", || left.call(&Note::Keep(1)).is_ok());
}

#[test]
fn a_message_that_the_receiver_can_not_take_waits_outside_its_log() {
    let scratch = temporary();
    let left = left().started(scratch.path().join("left"));
    let small = right().log(options().max_event(256 + 10)).started(scratch.path().join("right"));
    connect(&left, &small);
    tell(&left, [1, 1_000_000, 2]);
    until("the channel waits", || channel(&left).problem.is_some_and(|it| it.contains("message 1: it has")));
    assert_eq!(small.read(|notes: &Notes| notes.kept.clone()), [1]);
    drop(small);
    let right = right().started(scratch.path().join("right"));
    connect(&left, &right);
    assert_eq!(delivered(&left, &right), [1, 1_000_000, 2]);
}

#[test]
fn a_graceful_stop_logs_the_last_deliveries_so_that_the_target_can_go() {
    let scratch = temporary();
    let (first, right) = start(scratch.path());
    for number in 0..3 {
        tell(&first, [number]);
        delivered(&first, &right);
    }
    first.stop().expect("no failure");
    let unconnected = channel(&left().started(scratch.path().join("left")));
    assert_eq!((unconnected.sent, unconnected.backlog), (3, 0));
}

#[test]
fn a_resume_keeps_the_message_of_an_overdue_call_that_the_lost_history_did_not_send() {
    // This data has only a scheduled call, as a backup of the sender could.
    let backup = loop {
        let backup = temporary();
        let earlier = left().started(&backup);
        earlier.answer(&Note::Schedule(7));
        earlier.detach();
        if earlier.status().timers == 1 {
            break backup;
        }
    };
    std::thread::sleep(DELAY);

    let scratch = temporary();
    let (lost, right) = start(scratch.path());
    tell(&lost, [1, 2]);
    delivered(&lost, &right);
    drop(lost);
    let restored = left().started(&backup);
    connect(&restored, &right);
    until("the channel halts", || channel(&restored).state == ChannelState::Halted);
    until("the call has sent its message", || channel(&restored).sent == 1);
    restored.resume_channel("right_side").expect("resumed");
    assert_eq!(delivered(&restored, &right), [1, 2, 7]);
}

/// Restores one end to before the numbers 3 and 4 were sent. The number 2 was waiting then.
fn restore(end: &str, directory: &Path) -> (LeftService, RightService) {
    let (left, right) = start(directory);
    tell(&left, [1]);
    delivered(&left, &right);
    drop(right);
    tell(&left, [2]);
    drop(left);
    copy(&directory.join(end), &directory.join("backup"));

    let (left, right) = start(directory);
    tell(&left, [3, 4]);
    wait_until_forgotten(&left);
    drop((left, right));
    fs::remove_dir_all(directory.join(end)).expect("removed");
    fs::rename(directory.join("backup"), directory.join(end)).expect("restored");
    start(directory)
}

#[test]
fn after_a_restore_of_one_end_the_channel_halts_until_it_is_resumed() {
    let cases = [("left", "the sender has lost", &[1, 2, 3, 4][..]), ("right", "has lost 3 messages", &[1])];
    for (end, reason, kept) in cases {
        let scratch = temporary();
        let (left, right) = restore(end, scratch.path());
        // The restored sender gives these the same numbers and bytes as before.
        tell(&left, [3, 4, 5]);
        until("the channel halts", || channel(&left).state == ChannelState::Halted);
        assert!(channel(&left).problem.is_some_and(|it| it.contains(reason)), "{:?}", channel(&left));
        assert_eq!(right.read(|notes: &Notes| notes.kept.clone()), kept);

        left.resume_channel("right-side").expect("resumed");
        assert_eq!(delivered(&left, &right), [kept, &[3, 4, 5]].concat());
        let again = left.resume_channel("right_side").expect_err("it runs").to_string();
        assert!(again.contains("hasn't halted"), "{again}");
        left.detach();
        right.detach();
        let (left, right) = start(scratch.path());
        tell(&left, [6]);
        assert_eq!(delivered(&left, &right), [kept, &[3, 4, 5, 6]].concat());
    }
}

fn simulation() -> Simulation<Left<()>> {
    let note = |random: &mut Random| match random.number(0..4) {
        0 => Note::Bounce(random.number(1..4)),
        _ => Note::Tell(random.number(1..99)),
    };
    Simulation::new(left, note).with(Simulation::new(right, note).named("right-side")).seeds(0..4).steps(60)
}

#[test]
fn the_simulator_runs_both_ends_and_checks_conditions_across_them() {
    let arrived = |from: usize, to: usize| {
        move |services: &disruptor_service::simulation::Services<'_>| {
            let notes = services.states::<Notes>();
            notes[to].kept.iter().filter(|number| **number > 0).eq(&notes[from].told)
        }
    };
    let report = simulation().settled("right", arrived(0, 1)).settled("left", arrived(1, 0)).assert();
    assert!(report.delivered > 300 && report.failovers > 0 && report.processes == 1, "{report:?}");

    let wrong = || simulation().settled("it keeps its own", arrived(0, 0));
    let found = wrong().run().expect_err("the condition is wrong");
    assert!(found.fault == Fault::Invariant && found.case.steps() <= 3, "{found}");
    assert!(wrong().replay(&found.case.to_string()).is_err(), "{found}");
}
