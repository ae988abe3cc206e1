//! Consumer groups in one process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use disruptor_engine::backup;
use disruptor_engine::replica::{Batch, Mirror, Replica, Source};
use disruptor_engine::{
    Event, Group, GroupError, GroupOptions, Message, Options, PullChoice, Pulled, Retention, Sequence, Start,
    Stream,
};
use disruptor_journal::tools::Truncation;
use testkit::{LONG, Locked, until, within, write_file};

use crate::common::{Committing, Opening, forward, fresh, join, link, oldest, scratch};

const HOUR: Duration = Duration::from_secs(3600);
const AT_ONCE: Duration = Duration::from_millis(1);
const NONE: [Sequence; 0] = [];

/// Publishes an event for each character, with that character as its key. `-` stands for no key.
fn publish(stream: &Stream, keys: &str) {
    let mut publisher = stream.publisher();
    let receipts = keys.chars().map(|key| {
        let (message, key) = (Message::new("event"), key.to_string());
        publisher.publish(if key == "-" { message } else { message.key(&key) }).expect("published")
    });
    receipts.collect::<Vec<_>>().last().expect("an event").wait().expect("committed");
}

fn patient() -> GroupOptions {
    GroupOptions::default().ack_wait(HOUR)
}

fn open(directory: &Path, keys: &str, options: &GroupOptions) -> (Stream, Group) {
    let stream = Stream::open(directory).expect("opened");
    publish(&stream, keys);
    let group = stream.create_group("work", options, Start::First).expect("created");
    (stream, group)
}

fn reopen(directory: &Path, old: (Stream, Group)) -> (Stream, Group) {
    drop(old);
    let stream = Stream::open(directory).expect("opened");
    let group = stream.group("work").expect("stored");
    (stream, group)
}

#[track_caller]
fn pull(group: &Group, max: usize) -> Vec<Sequence> {
    group.pull(max).expect("pulled").sequences()
}

/// Ends a lease, as if its worker had taken too long.
fn time_out(group: &Group, pulled: &Pulled) {
    group.extend(&pulled.sequences(), Some(pulled.lease()), Some(AT_ONCE)).expect("extended");
}

fn letters(stream: &Stream) -> Vec<(Sequence, String)> {
    let mut all = Vec::new();
    let add = |letter: &disruptor_engine::DeadLetter<'_>| {
        assert_eq!(letter.consumer, "group:work");
        all.push((letter.event.sequence, letter.reason.to_owned()));
    };
    stream.dead_letters().expect("opened").read(0, add).expect("read");
    all
}

#[test]
fn a_key_is_with_one_worker_also_after_a_restart() {
    let scratch = scratch();
    let both = open(&scratch, "aba-ab", &patient());
    assert_eq!((pull(&both.1, 1), pull(&both.1, 9)), (vec![0], vec![1, 3, 5]));
    both.1.ack(&[5, 3], None).expect("acknowledged");
    let (_stream, group) = reopen(&scratch, both);
    assert_eq!((group.info().pending, group.info().lag, pull(&group, 9)), (2, 4, vec![]));
    assert_eq!(group.ack(&[0, 2, 3, 99, -1], None).expect("acknowledged"), [2, 3, 99, -1]);
    assert_eq!(pull(&group, 9), [2, 4]);
}

#[test]
fn an_acknowledgement_counts_although_a_restart_has_forgotten_the_pull() {
    let scratch = scratch();
    let both = open(&scratch, "----", &patient());
    let pulled = both.1.pull(3).expect("pulled");
    let (_stream, group) = reopen(&scratch, both);
    assert_eq!(group.ack(&[0, 2], Some(pulled.lease())).expect("acknowledged"), NONE);
    assert_eq!(pull(&group, 9), [1, 3]);
}

#[test]
fn after_a_restart_a_lease_finishes_no_event_that_was_never_delivered() {
    // The second pull has too many events for a range lease.
    for count in [2, 300] {
        let scratch = scratch();
        let both = open(&scratch, &"-".repeat(count + 3), &patient());
        let (first, second) = (both.1.pull(1).expect("pulled"), both.1.pull(count).expect("pulled"));
        let (_stream, group) = reopen(&scratch, both);
        let (end, mut all) = (count as Sequence + 1, second.sequences());
        all.extend([end, end + 1]);
        assert_eq!(group.ack(&all, Some(second.lease())).expect("answered"), [end, end + 1]);
        assert_eq!(group.reject(&[end], Some(first.lease()), "no").expect("answered"), [end]);
        assert_eq!(group.ack(&[0, end], Some(first.lease())).expect("answered"), [end]);
        assert_eq!(pull(&group, 9), [end, end + 1]);
    }
}

#[test]
fn a_late_worker_finishes_its_events_but_cannot_release_their_key() {
    within("a late worker cannot release a key", || {
        let scratch = scratch();
        let (_stream, group) = open(&scratch, "aaa", &patient());
        let late = group.pull(2).expect("pulled");
        time_out(&group, &late);
        let second = group.pull_within(2, LONG).expect("pulled");
        assert!(second.events().map(|(event, attempt)| (event.sequence, attempt)).eq([(0, 2), (1, 2)]));
        let lease = Some(late.lease());
        assert_eq!(group.nack(&[0], lease, Duration::ZERO, "").expect("answered"), [0]);
        assert_eq!(group.extend(&[0], lease, None).expect("answered"), [0]);
        assert_eq!(group.ack(&[0, 1], lease).expect("answered"), NONE);
        assert_eq!(pull(&group, 9), NONE, "the second worker is still busy with the key");
        group.nack(&[0, 1], Some(second.lease()), Duration::ZERO, "").expect("returned");
        assert_eq!(pull(&group, 9), [2]);
        let counts = group.info().counts;
        assert_eq!((counts.acknowledged, counts.redeliveries), (2, 2));
    });
}

#[test]
fn a_poison_event_becomes_a_dead_letter_without_the_events_behind_it() {
    within("a poison event becomes a dead letter", || {
        let scratch = scratch();
        let (stream, group) = open(&scratch, "aa-", &patient().attempts(2));
        assert_eq!(pull(&group, 9), [0, 1, 2]);
        group.nack(&[1, 0], None, Duration::ZERO, "no").expect("returned");
        group.reject(&[2], None, "unknown account").expect("rejected");
        time_out(&group, &group.pull(9).expect("pulled"));
        // No worker has to pull for the last attempt to end.
        until("the event is dead", || {
            stream.maintain_groups();
            group.info().counts.dead >= 2
        });
        let dead = letters(&stream);
        assert_eq!(dead[0], (2, "unknown account".to_owned()));
        assert_eq!(dead[1..], [(0, "attempt 2 of 2 failed: no worker acknowledged it in time".to_owned())]);
        assert_eq!(pull(&group, 9), [1]);

        group.rewind(Start::At(2)).expect("rewound");
        assert_eq!((pull(&group, 9), group.info().counts.skipped), (vec![2], 1));
        group.reject(&[2], None, "unknown account").expect("rejected");
        assert_eq!(letters(&stream).len(), 3, "a failure after a rewind is a new dead letter");
    });
}

#[test]
fn a_recreated_or_rewound_group_ignores_old_leases_and_makes_its_own_dead_letters() {
    let scratch = scratch();
    let (stream, group) = open(&scratch, "--", &patient());
    let first = group.pull(9).expect("pulled").lease();
    group.reject(&[1], Some(first), "no").expect("rejected");
    stream.remove_group("work").expect("removed");
    let group = stream.create_group("work", &patient(), Start::First).expect("created");
    let second = group.pull(9).expect("pulled").lease();
    assert_eq!(group.ack(&[0], Some(first)).expect("answered"), [0]);
    group.reject(&[1], Some(second), "no").expect("rejected");
    assert_eq!(letters(&stream).len(), 2);
    group.rewind(Start::First).expect("rewound");
    assert_eq!((pull(&group, 9), group.ack(&[0], Some(second)).expect("answered")), (vec![0, 1], vec![0]));
}

#[test]
fn creating_a_group_if_it_is_missing_keeps_the_options_of_one_that_exists() {
    let scratch = scratch();
    let (stream, _group) = open(&scratch, "a", &patient());
    let other = patient().max_pending(4);
    let options_of =
        |name| stream.create_group_if_missing(name, &other, Start::First).expect("it exists").info().options;
    assert_eq!(options_of("work"), patient());
    assert_eq!(options_of("new"), other);
}

#[test]
fn a_delayed_event_holds_back_its_key_and_max_pending_holds_back_the_group() {
    let scratch = scratch();
    let both = open(&scratch, "aab--", &patient().max_pending(4));
    assert_eq!(pull(&both.1, 1), [0]);
    both.1.nack(&[0], None, HOUR, "later").expect("returned");
    let (stream, group) = reopen(&scratch, both);
    assert_eq!((pull(&group, 9), group.is_ready()), (vec![2, 3], false));
    group.ack(&[2], None).expect("acknowledged");
    assert_eq!((group.is_ready(), pull(&group, 9)), (true, vec![4]));
    publish(&stream, "--");
    group.nack(&[3, 4], None, HOUR, "later").expect("returned");
    assert_eq!((group.info().is_blocked, group.info().waiting), (true, 2), "an alert needs waiting events");
}

#[test]
fn a_group_gets_only_what_its_upstream_consumer_and_its_filter_pass() {
    let (_scratch, stream) = fresh(Options::new());
    let mut check = join(&stream, "check");
    let group = stream.create_group("work", &patient().after("check"), Start::First).expect("created");
    publish(&stream, "aaaaa");
    assert_eq!((pull(&group, 9), group.info().lag, group.info().waiting), (vec![], 5, 0));
    for sequence in 0..4 {
        check.next().expect("an event");
        if sequence == 0 {
            check.reject("no").expect("rejected");
        }
    }
    check.done().expect("done");
    let choices = [PullChoice::Take, PullChoice::Skip, PullChoice::Take, PullChoice::Stop];
    let pulled =
        group.pull_with(9, &mut |event, _| choices[event.sequence as usize].clone()).expect("pulled");
    assert_eq!((pulled.sequences(), group.info().counts.filtered), (vec![2], 2));
    group.undo(&pulled);
    assert!(group.pull(9).expect("pulled").events().map(|it| (it.0.sequence, it.1)).eq([(2, 1), (3, 1)]));

    drop(check);
    stream.remove_consumer("check").expect("removed");
    assert!(matches!(group.pull(1), Err(GroupError::NoUpstream { .. })) && group.info().problem.is_some());
}

#[test]
fn a_save_during_a_pull_leaves_no_lease_on_the_events_that_the_pull_declines() {
    // The pull ends either empty or with a range lease, so it has no other reason to save the state.
    for taken in [0, 1] {
        for refusal in [PullChoice::Skip, PullChoice::Stop, PullChoice::Fail("no".to_owned())] {
            let scratch = scratch();
            let (stream, group) = open(&scratch, "---", &patient());
            let mut choose = |event: &Event<'_>, _| {
                stream.maintain_groups();
                if event.sequence < taken { PullChoice::Take } else { refusal.clone() }
            };
            group.pull_with(3, &mut choose).expect("pulled");
            let (_stream, group) = reopen(&scratch, (stream, group));
            assert_eq!(group.info().pending, taken.unsigned_abs(), "after {refusal:?}");
        }
    }
}

#[test]
fn retention_keeps_what_a_group_has_not_finished() {
    within("retention respects a group", || {
        let scratch = scratch();
        let options = Options::new().segment_size(1 << 20).keep(Retention::Size(1 << 20));
        let stream = options.opened(&scratch);
        let group = stream.create_group("work", &patient(), Start::First).expect("created");
        let (mut publisher, large) = (stream.publisher(), vec![7; 300 << 10]);
        let mut add = || publisher.publish(&large[..]).committed();
        (0..20).for_each(|_| _ = add());
        let mut pulled = Vec::new();
        while pulled.len() < 20 {
            pulled.extend(pull(&group, 20));
        }
        group.ack(&pulled[1..], None).expect("acknowledged");
        stream.maintain_groups();
        (0..8).for_each(|_| _ = add());
        assert_eq!(oldest(&stream), 0);
        stream.remove_group("work").expect("removed");
        assert!(matches!(group.pull(1), Err(GroupError::Unknown { .. })) && stream.groups().is_empty());
        until("the events are removed", || add() > 0 && oldest(&stream) > 0);
    });
}

#[test]
fn a_standby_continues_with_the_leaders_groups() {
    let scratch = scratch();
    let (leader, group) = open(&scratch.join("leader"), "abab", &patient().attempts(9));
    let directory = scratch.join("standby");
    let standby = Options::new().standby().opened(&directory);
    let (mut source, mut replica) = link(&leader, &standby);
    forward(&mut source, &mut replica);
    replica.wait(4).expect("synced");
    for acknowledged in [&[][..], &[0, 2, 3]] {
        pull(&group, 9);
        group.ack(acknowledged, None).expect("acknowledged");
        source.new_states().expect("read").iter().for_each(|it| replica.save_state(it).expect("saved"));
        assert_eq!(standby.groups()[0].lag, 4 - acknowledged.len() as u64);
    }
    assert!(matches!(standby.group("work").expect("replicated").pull(1), Err(GroupError::Standby)));
}

#[test]
fn a_damaged_group_is_reported_and_can_be_removed_while_the_stream_works() {
    let scratch = scratch();
    drop(open(&scratch, "-", &patient()));
    for file in ["snapshot.0", "snapshot.1"] {
        write_file(scratch.join("consumers/_group-work").join(file), "damaged");
    }
    let stream = Stream::open(&scratch).expect("opened");
    assert!(stream.groups()[0].problem.as_ref().is_some_and(|problem| problem.contains("is damaged")));
    assert!(stream.create_group("work", &patient(), Start::First).is_err());
    stream.remove_group("work").expect("removed");
    assert_eq!(pull(&stream.create_group("work", &patient(), Start::First).expect("created"), 9), [0]);
}

fn truncate(directory: &Path, to: Sequence) {
    let plan = Truncation::plan(&directory.join("journal"), Some(to)).expect("planned");
    assert_eq!(plan.end(), to);
    plan.apply().expect("truncated");
}

/// Copies the leader's new events and states. Returns the size of the states.
fn replicate(source: &mut Source, replica: &mut Replica) -> usize {
    let mut batch = Batch::default();
    source.read(&mut batch, usize::MAX).expect("read");
    if batch.size() > 0 {
        replica.append(&batch).expect("appended");
        replica.wait(batch.end()).expect("synced");
    }
    let states = source.new_states().expect("read");
    states.iter().for_each(|state| replica.save_state(state).expect("saved"));
    states.iter().map(|state| state.bytes.len()).sum()
}

#[test]
fn a_new_leader_keeps_the_events_of_a_group_whose_position_it_has_not_stored_yet() {
    let scratch = scratch();
    let (leader, _group) = open(&scratch.join("leader"), "---", &patient());
    let options = Options::new().segment_size(64 << 10).max_event(8 << 10).keep(Retention::Size(1));
    let stream = options.standby().opened(scratch.join("standby"));
    let (mut source, mut replica) = link(&leader, &stream);
    replicate(&mut source, &mut replica);
    for progress in source.progress(3, usize::MAX) {
        replica.apply(&progress).expect("applied");
    }
    drop(replica);

    stream.lead();
    let mut publisher = stream.publisher();
    for _ in 0..100 {
        publisher.publish(&[0; 4_000][..]).committed();
    }
    assert_eq!(oldest(&stream), 0);
    assert_eq!(pull(&stream.group("work").expect("replicated"), 3), [0, 1, 2]);
}

#[test]
fn a_truncation_rolls_back_groups_positions_outcomes_and_snapshots_but_keeps_notes() {
    let scratch = scratch();
    let (stream, group) = open(&scratch, "--", &patient());
    publish(&stream, "--");
    let old = group.pull(9).expect("pulled").lease();
    group.reject(&[3], Some(old), "no").expect("rejected");
    let [mut plain, mut stateful] =
        ["plain", "state"].map(|it| stream.named(it, Start::At(3)).expect("named"));
    plain.next().expect("an event");
    plain.reject("no").and_then(|()| plain.done()).expect("rejected");
    stateful.save_snapshot(b"three events").expect("saved");
    stream.save_note("color", b"red").expect("saved");
    drop((plain, stateful, group, stream));
    let state = scratch.join("consumers/state/snapshot");
    std::fs::File::open(&state).and_then(|it| it.set_modified(std::time::UNIX_EPOCH)).expect("dated");
    truncate(&scratch, 2);

    let stream = Stream::open(&scratch).expect("opened");
    assert_eq!(stream.rolled_back(), ["group:work", "plain", "state"]);
    publish(&stream, "---");
    // The second opening must not mistake the new events for the lost ones.
    let group = stream.group("work").expect("kept");
    let (stream, group) = reopen(&scratch, (stream, group));
    assert!(stream.rolled_back().is_empty() && stream.note("color").expect("read") == Some(b"red".to_vec()));
    assert_eq!(group.ack(&[0, 2, 3], Some(old)).expect("answered"), [2, 3]);
    assert_eq!(group.ack(&[4], None).expect("answered"), [4], "no worker has got the event");
    assert_eq!((pull(&group, 9), group.ack(&[2], Some(old)).expect("answered")), (vec![2, 3, 4], vec![2]));
    group.reject(&[3], None, "no").expect("rejected");
    assert_eq!(letters(&stream), [(3, "no".to_owned()), (3, "no".to_owned())]);
    assert!(matches!(group.retry(0), Err(GroupError::Invalid { .. })), "its event is lost");

    let mut plain = join(&stream, "plain");
    plain.confirm_by_hand();
    let received = std::iter::from_fn(|| Some(plain.try_next().expect("read")?.sequence));
    assert_eq!(received.collect::<Vec<_>>(), [2, 3, 4]);
    assert_eq!(
        stream.named("state", Start::First).and_then(|mut it| it.load_snapshot()).expect("read"),
        None
    );
    let moved_at = state.with_extension("cut").metadata().and_then(|it| it.modified()).expect("it is kept");
    assert!(moved_at > std::time::UNIX_EPOCH, "a retention by age counts from the move");
}

#[test]
fn a_lease_of_the_old_leader_finishes_only_the_events_that_the_new_leader_got() {
    let scratch = scratch();
    let (leader, group) = open(&scratch.join("leader"), "--", &patient());
    let standby = Options::new().standby().opened(scratch.join("standby"));
    let mut source = Source::new(&leader, "replicate").expect("a source");
    assert_eq!(pull(&group, 1), [0]);
    replicate(&mut source, &mut Replica::new(&standby).expect("a replica"));
    publish(&leader, "--");
    let old = group.pull(9).expect("pulled");

    standby.lead();
    publish(&standby, "--");
    let group = standby.group("work").expect("replicated");
    assert_eq!(group.ack(&old.sequences(), Some(old.lease())).expect("answered"), [2, 3]);
    assert_eq!((pull(&group, 9), group.info().counts.acknowledged), (vec![0, 2, 3], 1));
}

#[test]
fn an_acknowledgement_saves_little_beside_a_backlog_and_reaches_every_copy() {
    let scratch = scratch();
    let path = |name| scratch.join(name);
    let (leader, group) = open(&path("leader"), &"-".repeat(4_020), &patient());
    let standby = Options::new().standby().opened(path("standby"));
    let (mut source, mut replica) = link(&leader, &standby);
    let even: Vec<_> = pull(&group, 4_000).into_iter().step_by(2).collect();
    group.ack(&even, None).expect("acknowledged");
    let whole_bytes = replicate(&mut source, &mut replica);
    for returned in (1..21).step_by(2) {
        group.ack(&pull(&group, 1), None).expect("acknowledged");
        group.ack(&[returned + 100], None).expect("acknowledged");
        group.nack(&[returned], None, Duration::ZERO, "").expect("returned");
        assert!(replicate(&mut source, &mut replica) < whole_bytes / 20);
    }

    leader.back_up(path("backup")).expect("copied");
    let mirrored = Stream::open(path("mirror")).expect("opened");
    publish(&mirrored, &"-".repeat(4_020));
    Mirror::new(&mirrored).set_groups(&Mirror::new(&leader).groups().expect("read")).expect("stored");
    standby.lead();
    let expected = group.info();
    drop(source);
    let (reopened, _) = reopen(&path("leader"), (leader, group));
    for stream in [reopened, standby, mirrored, Stream::open(path("backup")).expect("opened")] {
        let group = stream.group("work").expect("it is there");
        let info = group.info();
        assert_eq!(
            (info.position, info.lag, info.counts),
            (expected.position, expected.lag, expected.counts)
        );
        assert_eq!(group.ack(&[1, 101, 119, 121], None).expect("answered"), [1, 101, 119]);
        stream.remove_group("work").expect("removed");
        assert_eq!(
            std::fs::read_dir(stream.directory().join("consumers"))
                .expect("listed")
                .flatten()
                .filter(|entry| entry.file_name().to_string_lossy().ends_with("work"))
                .count(),
            0
        );
    }
}

#[test]
fn the_changes_of_a_recreated_group_are_replicated() {
    let scratch = scratch();
    let leader = Stream::open(scratch.join("leader")).expect("opened");
    publish(&leader, &"-".repeat(4_000));
    let standby = Options::new().standby().opened(scratch.join("standby"));
    let (mut source, mut replica) = link(&leader, &standby);
    // Both groups save their changes equally often.
    for last_acknowledged in [101, 103] {
        let group = leader.create_group("work", &patient(), Start::First).expect("created");
        let even: Vec<_> = pull(&group, 4_000).into_iter().step_by(2).collect();
        group.ack(&even, None).expect("acknowledged");
        group.ack(&[last_acknowledged], None).expect("acknowledged");
        for name in source.removed_consumers() {
            replica.remove_consumer(&name).expect("removed");
        }
        replicate(&mut source, &mut replica);
        for progress in source.progress(Sequence::MAX, usize::MAX) {
            replica.apply(&progress).expect("applied");
        }
        leader.remove_group("work").expect("removed");
    }

    standby.lead();
    let group = standby.group("work").expect("replicated");
    assert_eq!(group.ack(&[101, 103], None).expect("answered"), [103]);
}

#[test]
#[cfg(target_os = "linux")]
fn busy_groups_keep_no_file_open() {
    let scratch = scratch();
    let open_files = || {
        let links = std::fs::read_dir("/proc/self/fd").expect("listed").flatten();
        let paths = links.filter_map(|link| std::fs::read_link(link.path()).ok());
        paths.filter(|path| path.starts_with(&scratch)).count()
    };
    let (stream, _) = open(&scratch, "a-", &patient());
    for number in 0..20 {
        let group = stream.create_group(&format!("g{number}"), &patient(), Start::First).expect("created");
        assert_eq!(group.ack(&pull(&group, 1), None).expect("acknowledged"), NONE);
    }
    assert!(open_files() < 20, "{}", open_files());
}

#[test]
fn a_retried_event_goes_before_its_keys_later_events_and_outlives_retention() {
    within("a dead letter is retried", || {
        let scratch = scratch();
        let options = Options::new().segment_size(1 << 20).keep(Retention::Size(1 << 20));
        let stream = options.opened(&scratch);
        let group = stream.create_group("work", &patient(), Start::First).expect("created");
        publish(&stream, "aaa");
        group.reject(&pull(&group, 1), None, "no").expect("rejected");
        assert_eq!(pull(&group, 1), [1]);
        [(); 2].into_iter().for_each(|()| group.retry(0).expect("retried"));
        assert_eq!(pull(&group, 9), NONE, "a worker has the key");
        group.ack(&[1], None).expect("acknowledged");
        assert_eq!(pull(&group, 9), [0, 2]);
        group.ack(&[2], None).and_then(|_| group.reject(&[0], None, "no")).expect("answered");
        assert_eq!(letters(&stream)[1], (0, "in the retry of dead letter 0: no".to_owned()));

        until("the event is removed", || {
            stream.publisher().publish(&vec![7; 300 << 10][..]).committed();
            group.rewind(Start::Live).expect("moved");
            oldest(&stream) > 0
        });
        let (stream, group) = reopen(&scratch, (stream, group));
        group.retry(1).expect("retried");
        let (_stream, group) = reopen(&scratch, (stream, group));
        let pulled = group.pull(9).expect("pulled");
        let events: Vec<_> = pulled.events().map(|(it, attempt)| (it.sequence, it.key(), attempt)).collect();
        assert_eq!(events, [(0, Some("a"), 1)]);
        group.ack(&[0], Some(pulled.lease())).expect("acknowledged");
        assert_eq!((group.info().lag, group.info().counts.expired), (0, 0));
    });
}

/// What the workers of the next test have seen.
#[derive(Default)]
struct Seen {
    busy_keys: BTreeSet<String>,
    last_by_key: BTreeMap<String, Sequence>,
    finished: BTreeSet<Sequence>,
}

#[test]
fn workers_that_fail_at_random_finish_every_event_once_and_in_the_order_of_its_key() {
    const EVENTS: usize = 3_000;
    within("the workers finish", || {
        let scratch = scratch();
        let mut random = fastrand::Rng::with_seed(testkit::seed(7));
        let keys: String =
            (0..EVENTS).map(|_| char::from(*random.choice(b"aaaabcdefgh---").expect("a key"))).collect();
        let (_stream, group) = open(&scratch, &keys, &patient().attempts(1_000_000).max_pending(700));
        let seen = Mutex::new(Seen::default());
        let work = |mut random: fastrand::Rng| {
            while group.info().lag > 0 {
                let pulled = group.pull_within(random.usize(1..60), AT_ONCE * 20).expect("pulled");
                let keys: BTreeSet<_> =
                    pulled.events().filter_map(|it| Some(it.0.key()?.to_owned())).collect();
                let (all, mut state) = (pulled.sequences(), seen.locked());
                assert!(keys.iter().all(|key| state.busy_keys.insert(key.clone())), "a key has two workers");
                let (done, failed) = all.split_at(if random.bool() { all.len() } else { all.len() / 2 });
                for (event, _) in pulled.events().take(done.len()) {
                    assert!(state.finished.insert(event.sequence), "{} came again", event.sequence);
                    let last =
                        event.key().and_then(|key| state.last_by_key.insert(key.into(), event.sequence));
                    assert!(last < Some(event.sequence), "{} is out of order", event.sequence);
                }
                drop(state);
                thread::yield_now();
                seen.locked().busy_keys.retain(|key| !keys.contains(key));
                let lease = Some(pulled.lease());
                group.nack(failed, lease, AT_ONCE * random.u32(0..2), "").expect("returned");
                assert_eq!(group.ack(done, lease).expect("acknowledged"), NONE);
            }
        };
        thread::scope(|scope| {
            testkit::seeds(0..4)
                .for_each(|seed| _ = scope.spawn(move || work(fastrand::Rng::with_seed(seed))))
        });
        assert_eq!(seen.locked().finished.len(), EVENTS);
        assert_eq!((group.info().counts.acknowledged, group.info().position), (EVENTS as u64, EVENTS as i64));
    });
}

#[test]
fn a_group_that_is_removed_during_a_backup_is_no_damage() {
    let scratch = scratch();
    let (stream, _group) = open(&scratch, "--", &patient());
    let state = backup::State::of(&stream).expect("begun");
    stream.remove_group("work").expect("removed");
    let errors: Vec<_> = state.filter_map(Result::err).collect();
    assert!(errors.is_empty(), "{errors:?}");
    assert!(stream.damage().is_none());
}

#[test]
fn an_event_that_crashes_its_worker_is_the_only_dead_letter_of_its_batch() {
    for keys in ["------", "aaaaaa", "ab-ab-"] {
        within("a batch with a bad event", move || {
            let scratch = scratch();
            let (stream, group) = open(&scratch, keys, &patient());
            let bad = 3;
            let mut handled = Vec::new();
            until("the group to finish", || {
                let pulled = group.pull(100).expect("pulled");
                if pulled.sequences().contains(&bad) {
                    time_out(&group, &pulled);
                } else {
                    group.ack(&pulled.sequences(), Some(pulled.lease())).expect("acknowledged");
                    handled.extend(pulled.sequences());
                }
                group.info().lag == 0
            });
            handled.sort_unstable();
            assert_eq!(handled, [0, 1, 2, 4, 5], "{keys}");
            assert!(matches!(letters(&stream)[..], [(sequence, _)] if sequence == bad), "{keys}");
        });
    }
}
