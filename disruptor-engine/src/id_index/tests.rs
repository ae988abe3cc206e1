use std::os::unix::fs::FileExt;

use testkit::until;

use super::*;
use crate::memory::Budget;
use crate::replica::{Batch, Replica, Source, WriteAhead};
use crate::{IdempotencyKey, IdlePolicy, Message, Next, PublishError, Retention, Stream};

/// Enough ids for several files and a merge, in a stream with `options`.
const MANY: Sequence = 6_000;

fn options() -> Options {
    Options::new().id_window(10)
}

fn publish(stream: &Stream, id: &str) -> Result<Sequence, PublishError> {
    Ok(stream.publisher().publish(Message::new("").id(id))?.wait().expect("committed"))
}

/// Publishes an event with the id `PREFIX` + `N` for each number. Their time is in 1970.
fn publish_many(stream: &Stream, prefix: &str, numbers: Range<Sequence>) {
    let ids: Vec<_> = numbers.map(|number| format!("{prefix}{number}")).collect();
    for ids in ids.chunks(100) {
        let messages = ids.iter().map(|id| Message::new("").id(id).time_nanos(1));
        stream.publisher().publish_batch(messages).expect("published").wait().expect("committed");
    }
}

/// Resends the ids that `publish_many` has published at the sequences of their numbers.
fn assert_known(stream: &Stream, prefix: &str, numbers: Range<Sequence>) {
    let next = stream.next_sequence();
    for number in numbers.clone().step_by(137) {
        assert_eq!(publish(stream, &format!("{prefix}{number}")), Ok(number));
    }
    publish_many(stream, prefix, numbers);
    assert_eq!(stream.next_sequence(), next, "nothing was published again");
}

fn id_files(stream: &Path) -> Vec<PathBuf> {
    let mut paths = paths_in(&stream.join(DIRECTORY)).expect("listed");
    paths.retain(|path| IdFile::events_of(path).is_some());
    paths.sort();
    paths
}

/// Returns a closed stream with `MANY` ids that begin with `a`.
fn filled() -> tempfile::TempDir {
    let scratch = tempfile::tempdir().expect("a directory");
    publish_many(&options().open(scratch.path()).expect("opened"), "a", 0..MANY);
    scratch
}

fn damage_first_page(path: &Path) {
    let file = fs::File::options().write(true).open(path).expect("opened");
    file.write_all_at(b"not a hash", 20).expect("written");
}

#[test]
fn an_id_outlives_the_window_a_merge_an_idle_time_and_a_restart() {
    let scratch = tempfile::tempdir().expect("a directory");
    let policy = IdlePolicy::new(Duration::from_millis(20)).expect("a thread");
    let stream = options().idle(policy).open(scratch.path()).expect("opened");
    publish_many(&stream, "a", 0..MANY);
    assert_known(&stream, "a", 0..MANY);
    until("the files to be merged", || {
        publish_many(&stream, "a", stream.committed()..stream.committed() + 100);
        IdFile::events_of(&id_files(scratch.path())[0]).is_some_and(|events| events.end > 4_000)
    });
    until("the stream to go idle", || stream.idle_since().is_some());
    assert_known(&stream, "a", 1..MANY);
    drop(stream);
    let stream = options().open(scratch.path()).expect("opened");
    assert_known(&stream, "a", 2..MANY);
    let next = stream.committed();
    assert_eq!(publish(&stream, "new"), Ok(next));
}

#[test]
fn a_lone_id_outlives_events_without_ids_which_need_no_files() {
    let scratch = tempfile::tempdir().expect("a directory");
    let stream = options().open(scratch.path()).expect("opened");
    let plain = || stream.publisher().publish_batch([Message::new(""); 100]).expect("published").wait();
    assert_eq!(plain(), Ok(99));
    assert!(!scratch.path().join(DIRECTORY).exists());
    assert_eq!((publish(&stream, "lone"), plain()), (Ok(100), Ok(200)));
    drop(stream);
    assert_eq!(publish(&options().open(scratch.path()).expect("opened"), "lone"), Ok(100));
}

#[test]
fn an_old_request_is_compared_and_completed() {
    let scratch = tempfile::tempdir().expect("a directory");
    let stream = options().open(scratch.path()).expect("opened");
    let send = |key, data: &[&str]| {
        let messages = data.iter().map(|data| Message::new(data).key("account").kind("order"));
        stream.publisher().try_publish_once(key, messages).map(|receipt| receipt.wait().expect("committed"))
    };
    let (whole, parts) = (IdempotencyKey::new("whole"), IdempotencyKey::new("parts"));
    let first_part = parts.part(0).followed_by(Next::Part);
    assert_eq!((send(whole, &["a", "b", "c"]), send(first_part, &["d", "e"])), (Ok(2), Ok(4)));
    publish_many(&stream, "a", 5..MANY);
    assert_eq!(send(whole, &["a", "b", "c"]), Ok(2));
    assert_eq!(send(whole, &["a", "x", "c"]), Err(PublishError::KeyReused { sequence: 1 }));
    assert_eq!(send(parts.part(1), &["f"]), Ok(MANY));

    publish_many(&stream, "a", MANY + 1..2 * MANY);
    assert_eq!((send(first_part, &["d", "e"]), send(parts.part(1), &["f"])), (Ok(4), Ok(MANY)));
    assert_eq!(send(parts.part(2), &["g"]), Err(PublishError::KeyReused { sequence: MANY }));
}

#[test]
fn a_new_leader_knows_the_old_ids() {
    let original = filled();
    let leader = options().open(original.path()).expect("opened");
    for has_log in [false, true] {
        let scratch = tempfile::tempdir().expect("a directory");
        let options = if has_log { options().write_ahead("log") } else { options().standby() };
        let standby = options.open(scratch.path()).expect("opened");
        let log = has_log.then(|| WriteAhead::new(&standby));
        let mut replica = Replica::new(&standby).expect("open");
        let (mut source, mut batch) = (Source::new(&leader, "copy").expect("a source"), Batch::default());
        while replica.next_sequence() < MANY {
            source.read(&mut batch, 4_000).expect("read");
            replica.append(&batch).expect("appended");
            match &log {
                Some(log) => assert!(log.flush(batch.end())),
                None => replica.wait(batch.end()).expect("synced"),
            }
        }
        standby.lead();
        for number in (0..MANY).step_by(37) {
            let checked = standby.publisher().check_key(IdempotencyKey::new(&format!("a{number}")), []);
            assert_eq!(checked, Err(PublishError::KeyReused { sequence: number }));
        }
    }
}

#[test]
fn an_id_is_forgotten_once_its_time_is_up_and_the_window_has_passed_it() {
    let scratch = filled();
    let open = |window| options().id_window(window).id_time(Duration::from_nanos(1)).open(scratch.path());
    let files = id_files(scratch.path());
    assert_known(&open(MANY as u32).expect("opened"), "a", 0..MANY);
    assert_eq!(id_files(scratch.path()), files);

    let stream = open(10).expect("opened");
    assert!(id_files(scratch.path()).is_empty());
    assert_eq!(publish(&stream, "a0"), Ok(MANY));
    publish_many(&stream, "b", 0..MANY);
    until("a running stream to forget too", || {
        publish_many(&stream, &format!("{}-", stream.committed()), 0..100);
        publish(&stream, "b0") != Ok(MANY + 1)
    });
    drop(stream);
    let stream = options().open(scratch.path()).expect("opened");
    assert_eq!(publish(&stream, "a1"), Ok(stream.committed() - 1), "expired files aren't rebuilt");
}

#[test]
fn opening_replaces_files_that_are_missing_or_cut() {
    let cut = |path: &Path| fs::write(path, &fs::read(path).expect("read")[..100]).expect("written");
    let harms: [&dyn Fn(&Path); 4] = [
        &|stream| fs::remove_file(&id_files(stream)[0]).expect("removed"),
        &|stream| id_files(stream).iter().for_each(|path| cut(path)),
        &|stream| fs::write(stream.join(DIRECTORY).join(FIRST_FILE), "no checksum").expect("written"),
        &|stream| fs::write(stream.join(DIRECTORY).join("0-9.unfinished"), "").expect("written"),
    ];
    let scratch = filled();
    for harm in harms {
        harm(scratch.path());
        assert_known(&options().open(scratch.path()).expect("opened"), "a", 0..MANY);
    }
}

#[test]
fn a_damaged_page_gives_an_error_until_it_is_rebuilt() {
    let scratch = filled();
    let stream = options().open(scratch.path()).expect("opened");
    damage_first_page(&id_files(scratch.path())[0]);
    let mut errors = 0;
    for number in 0..300 {
        until("the id to be known", || match publish(&stream, &format!("a{number}")) {
            Err(PublishError::IdUnknown { reason }) if reason.contains(".ids") => {
                errors += 1;
                false
            }
            published => {
                assert_eq!(published, Ok(number));
                true
            }
        });
    }
    assert!(errors > 0);
}

#[test]
fn the_ids_of_truncated_events_are_forgotten_and_their_successors_known() {
    let scratch = filled();
    let plan = disruptor_journal::tools::Truncation::plan(&scratch.path().join("journal"), Some(2_000));
    plan.expect("planned").apply().expect("truncated");
    let stream = options().open(scratch.path()).expect("opened");
    publish_many(&stream, "b", 2_000..MANY);
    assert_known(&stream, "a", 0..2_000);
    assert_known(&stream, "b", 2_000..MANY);
    assert_eq!(publish(&stream, "a2500"), Ok(MANY));
}

#[test]
fn the_files_of_another_history_are_replaced() {
    let (other, scratch) = (filled(), tempfile::tempdir().expect("a directory"));
    publish_many(&options().open(scratch.path()).expect("opened"), "b", 0..MANY);
    fs::remove_dir_all(scratch.path().join(DIRECTORY)).expect("removed");
    fs::rename(other.path().join(DIRECTORY), scratch.path().join(DIRECTORY)).expect("moved");
    assert_known(&options().open(scratch.path()).expect("opened"), "b", 0..MANY);
}

#[test]
fn a_stream_without_an_index_keeps_the_ids_of_its_window() {
    let scratch = filled();
    drop(options().id_time(Duration::ZERO).open(scratch.path()).expect("opened"));
    assert!(!scratch.path().join(DIRECTORY).exists());
    publish_many(&options().open(scratch.path()).expect("opened"), "a", MANY..2 * MANY);
    assert_known(&options().open(scratch.path()).expect("opened"), "a", MANY - 10..2 * MANY);
}

#[test]
fn a_stream_that_cannot_save_its_ids_refuses_events_and_forgets_none() {
    let scratch = tempfile::tempdir().expect("a directory");
    let stream = options().open(scratch.path()).expect("opened");
    fs::write(scratch.path().join(DIRECTORY), "a file is in the way").expect("written");
    let is_stored = |first: &Sequence| {
        let ids: Vec<_> = (*first..first + 100).map(|number| format!("a{number}")).collect();
        let published = stream.publisher().publish_batch(ids.iter().map(|id| Message::new("").id(id)));
        published.is_ok_and(|receipt| receipt.wait().is_ok())
    };
    let end = (0..MANY).step_by(100).find(|first| !is_stored(first)).expect("it refuses");
    fs::remove_file(scratch.path().join(DIRECTORY)).expect("removed");
    until("the stream to recover", || is_stored(&end));
    drop(stream);
    assert_known(&options().open(scratch.path()).expect("opened"), "a", 0..end + 100);
}

#[test]
fn a_small_budget_holds_more_ids_than_fit_into_it() {
    let scratch = tempfile::tempdir().expect("a directory");
    let budget = Budget::new(4 << 20);
    let stream = Options::new().ring(128).memory(budget.account("a")).open(scratch.path()).expect("opened");
    publish_many(&stream, "a", 0..4 * MANY);
    assert_known(&stream, "a", 0..1_000);

    let filters = || stream.memory().used(Use::OldIds);
    assert!(filters() > 32 << 10, "{}", filters());
    budget.set_limit(64 << 10);
    drop(stream);
    let stream = options().memory(budget.account("a")).open(scratch.path()).expect("opened");
    assert!(stream.memory().used(Use::OldIds) <= 16 << 10);
    assert_known(&stream, "a", MANY..MANY + 1_000);
}

#[test]
fn retention_removes_the_files_of_removed_events() {
    let scratch = tempfile::tempdir().expect("a directory");
    let small = options().segment_size(16 << 10).max_event(4 << 10).keep(Retention::Size(64 << 10));
    let stream = small.open(scratch.path()).expect("opened");
    publish_many(&stream, "a", 0..2 * MANY);
    let first = || stream.first_sequence().expect("readable");
    let is_needed = |path: &PathBuf| IdFile::events_of(path).is_some_and(|events| events.end > first());
    until("the files to be removed", || first() > MANY && id_files(scratch.path()).iter().all(is_needed));
    assert_known(&stream, "a", 2 * MANY - 1_500..2 * MANY);
}

#[test]
fn a_filter_keeps_its_hashes_when_it_is_halved_and_rejects_most_others() {
    let mut random = fastrand::Rng::with_seed(7);
    let hashes: Vec<_> = (0..4_096).map(|_| random.u64(..)).collect();
    let mut filter = Filter::new(hashes.len(), usize::MAX);
    hashes.iter().for_each(|hash| filter.insert(*hash));
    let false_positives = (0..100_000).filter(|_| filter.may_have(random.u64(..))).count();
    assert!(false_positives < 20, "{false_positives}");
    while filter.can_halve() {
        filter.halve();
        assert!(hashes.iter().all(|hash| filter.may_have(*hash)));
    }
}
