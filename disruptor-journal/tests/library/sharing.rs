//! A journal whose files somebody else removes, links or reads.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use disruptor_journal::tools::Truncation;
use disruptor_journal::{Error, Follow, Journal, Retention};
use testkit::{LONG, until};

use crate::common::{self, append, events, read, segments, small};

#[test]
fn a_second_writer_is_refused_without_the_lock_file() {
    let scratch = common::scratch();
    let lock = scratch.path().join("lock");
    let mut journal = small().open_suspended(scratch.path()).expect("created").reopen().expect("reopened");
    let as_older_releases = File::open(&lock).expect("there").try_lock();
    assert!(as_older_releases.is_err(), "the file is locked too");
    fs::remove_file(&lock).expect("removed");
    assert!(matches!(small().open(scratch.path()), Err(Error::Locked { .. })));
    assert!(matches!(Truncation::plan(scratch.path(), Some(0)), Err(Error::Locked { .. })));
    append(&mut journal, 0..5).expect("appended");
    let tail = journal.tail();
    drop(journal);
    assert_eq!(small().open(scratch.path()).expect("a tail holds no lock").next_sequence(), tail.durable());
}

/// Removes the second name of the lock file, which earlier releases don't check.
fn remove_hidden_lock(directory: &Path) {
    let inode = std::os::unix::fs::MetadataExt::ino(&fs::metadata(directory).expect("there"));
    fs::remove_file(directory.join(format!(".lock-{inode}"))).expect("removed");
}

#[test]
fn a_suspended_journal_without_its_lock_file_continues_only_if_it_was_alone() {
    let scratch = common::scratch();
    let without_lock = |journal: Journal| {
        let suspended = journal.suspend().expect("suspended");
        fs::remove_file(scratch.path().join("lock")).expect("removed");
        remove_hidden_lock(scratch.path());
        suspended
    };
    let journal = without_lock(small().open(scratch.path()).expect("created")).reopen().expect("unchanged");
    let suspended = without_lock(journal);
    append(&mut small().open(scratch.path()).expect("nobody is writing"), 0..5).expect("appended");
    assert!(suspended.reopen().is_err());
    assert_eq!(read(scratch.path()).expect("whole"), events(0..5));
}

#[test]
fn a_suspended_journal_notices_a_writer_that_came_while_its_lock_file_was_away() {
    let scratch = common::scratch();
    let (lock, away) = (scratch.path().join("lock"), scratch.path().join("away"));
    let suspended = small().open_suspended(scratch.path()).expect("created");
    fs::rename(&lock, &away).expect("moved");
    remove_hidden_lock(scratch.path());
    append(&mut small().open(scratch.path()).expect("nobody is writing"), 0..5).expect("appended");
    fs::rename(&away, &lock).expect("moved back");
    assert!(suspended.reopen().is_err());
    assert_eq!(read(scratch.path()).expect("whole"), events(0..5));
}

#[test]
fn a_closed_journal_takes_snapshots_only_until_it_is_truncated() {
    let scratch = common::scratch();
    let mut journal = small().open(scratch.path()).expect("created");
    [0..2, 2..5].into_iter().for_each(|events| append(&mut journal, events).expect("appended"));
    let snapshots = journal.snapshots().expect("open");
    drop(journal);
    snapshots.save(2, b"kept").expect("the history is unchanged");
    Truncation::plan(scratch.path(), Some(2)).and_then(Truncation::apply).expect("truncated");
    append(&mut small().open(scratch.path()).expect("opened"), 2..5).expect("appended");
    assert!(snapshots.save(5, b"of lost events").is_err_and(|it| it.to_string().contains("truncated")));
    assert_eq!(snapshots.list().expect("listed"), [2]);
}

/// Does what `cp -al` does, and returns the contents of the new names.
fn link_all(from: &Path, to: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    fs::create_dir(to).expect("created");
    for entry in fs::read_dir(from).expect("listed").map(|entry| entry.expect("an entry")) {
        fs::hard_link(entry.path(), to.join(entry.file_name())).expect("linked");
    }
    contents(to)
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory).expect("listed").map(|entry| entry.expect("an entry").path());
    paths.map(|path| (path.clone(), fs::read(path).expect("readable"))).collect()
}

fn churn(directory: &Path) {
    let mut journal = small().retention(Retention::Size(0)).open(directory).expect("opened");
    let first = journal.next_sequence();
    for batch in 0..100 {
        append(&mut journal, first + batch * 50..first + (batch + 1) * 50).expect("appended");
    }
    until("retention has run", || journal.tail().first_sequence().expect("readable") > first + 2000);
    journal.close().expect("closed");
}

#[test]
fn writing_and_truncating_change_no_file_that_has_another_name() {
    let scratch = common::scratch();
    let [day, first, second] = ["day", "first", "second"].map(|name| scratch.path().join(name));
    append(&mut small().frame_size(500).open(&day).expect("opened"), 0..1000).expect("appended");
    let before = link_all(&day, &first);
    let truncation = Truncation::plan(&day, Some(500)).expect("planned");
    let end = truncation.end();
    truncation.apply().expect("truncated");
    drop(small().open(&day).expect("opened"));
    let after = link_all(&day, &second);
    churn(&day);
    assert!(contents(&first) == before && contents(&second) == after);
    assert_eq!(read(&first).expect("whole"), events(0..1000));
    assert_eq!(read(&second).expect("whole"), events(0..end));
}

#[test]
fn a_follower_continues_after_the_writer_has_left_linked_files() {
    let scratch = common::scratch();
    let day = scratch.path().join("day");
    append(&mut small().open(&day).expect("opened"), 0..1).expect("appended");
    let mut follow = Follow::open(&day, 0).expect("opened");
    assert!(follow.wait(LONG).expect("watched") && follow.next_event().expect("whole").is_some());
    link_all(&day, &scratch.path().join("backup"));
    std::thread::scope(|scope| {
        scope.spawn(|| append(&mut small().open(&day).expect("opened"), 1..2).expect("appended"));
        assert!(follow.wait(LONG).expect("watched"));
        assert_eq!(follow.next_event().expect("whole").map(|event| event.sequence), Some(1));
    });
}

#[test]
fn a_segment_that_another_program_has_open_is_not_recycled() {
    let scratch = common::scratch();
    append(&mut small().frame_size(500).open(scratch.path()).expect("opened"), 0..1000).expect("appended");
    let open = |path: &PathBuf| (File::open(path).expect("there"), fs::read(path).expect("readable"));
    let readers: Vec<_> = segments(scratch.path())[..2].iter().map(open).collect();
    churn(scratch.path());
    for (mut file, before) in readers {
        let mut now = Vec::new();
        file.read_to_end(&mut now).expect("readable");
        assert!(now == before);
    }
}
