//! A journal whose files somebody else removes, links or reads.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use disruptor_journal::tools::Truncation;
use disruptor_journal::{Error, Follow, Journal, Retention};
use testkit::{LONG, read_file, remove_file, until};

use crate::common::{Appending, Opening, append, events, read_whole, scratch, segments, small};

#[test]
fn a_second_writer_is_refused_without_the_lock_file() {
    let scratch = scratch();
    let lock = scratch.join("lock");
    let mut journal = small().open_suspended(&scratch).expect("created").reopen().expect("reopened");
    let as_older_releases = File::open(&lock).expect("there").try_lock();
    assert!(as_older_releases.is_err(), "the file is locked too");
    remove_file(&lock);
    assert!(matches!(small().open(&scratch), Err(Error::Locked { .. })));
    assert!(matches!(Truncation::plan(&scratch, Some(0)), Err(Error::Locked { .. })));
    journal.append_events(0..5);
    let tail = journal.tail();
    drop(journal);
    assert_eq!(small().open(&scratch).expect("a tail holds no lock").next_sequence(), tail.durable());
}

/// Removes the second name of the lock file, which earlier releases don't check.
fn remove_hidden_lock(directory: &Path) {
    let inode = std::os::unix::fs::MetadataExt::ino(&fs::metadata(directory).expect("there"));
    remove_file(directory.join(format!(".lock-{inode}")));
}

#[test]
fn a_suspended_journal_without_its_lock_file_continues_only_if_it_was_alone() {
    let scratch = scratch();
    let without_lock = |journal: Journal| {
        let suspended = journal.suspend().expect("suspended");
        remove_file(scratch.join("lock"));
        remove_hidden_lock(&scratch);
        suspended
    };
    let journal = without_lock(small().opened(&scratch)).reopen().expect("unchanged");
    let suspended = without_lock(journal);
    append(&mut small().open(&scratch).expect("nobody is writing"), 0..5).expect("appended");
    assert!(suspended.reopen().is_err());
    assert_eq!(read_whole(&scratch), events(0..5));
}

#[test]
fn a_suspended_journal_notices_a_writer_that_came_while_its_lock_file_was_away() {
    let scratch = scratch();
    let (lock, away) = (scratch.join("lock"), scratch.join("away"));
    let suspended = small().open_suspended(&scratch).expect("created");
    fs::rename(&lock, &away).expect("moved");
    remove_hidden_lock(&scratch);
    append(&mut small().open(&scratch).expect("nobody is writing"), 0..5).expect("appended");
    fs::rename(&away, &lock).expect("moved back");
    assert!(suspended.reopen().is_err());
    assert_eq!(read_whole(&scratch), events(0..5));
}

#[test]
fn a_closed_journal_takes_snapshots_only_until_it_is_truncated() {
    let scratch = scratch();
    let mut journal = small().opened(&scratch);
    [0..2, 2..5].into_iter().for_each(|events| append(&mut journal, events).expect("appended"));
    let snapshots = journal.snapshots().expect("open");
    drop(journal);
    snapshots.save(2, b"kept").expect("the history is unchanged");
    Truncation::plan(&scratch, Some(2)).and_then(Truncation::apply).expect("truncated");
    append(&mut small().opened(&scratch), 2..5).expect("appended");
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
    paths.map(|path| (path.clone(), read_file(path))).collect()
}

fn churn(directory: &Path) {
    let mut journal = small().retention(Retention::Size(0)).opened(directory);
    let first = journal.next_sequence();
    for batch in 0..100 {
        journal.append_events(first + batch * 50..first + (batch + 1) * 50);
    }
    until("retention has run", || journal.tail().first_sequence().expect("readable") > first + 2000);
    journal.close().expect("closed");
}

#[test]
fn writing_and_truncating_change_no_file_that_has_another_name() {
    let scratch = scratch();
    let [day, first, second] = ["day", "first", "second"].map(|name| scratch.join(name));
    append(&mut small().frame_size(500).opened(&day), 0..1000).expect("appended");
    let before = link_all(&day, &first);
    let truncation = Truncation::plan(&day, Some(500)).expect("planned");
    let end = truncation.end();
    truncation.apply().expect("truncated");
    drop(small().opened(&day));
    let after = link_all(&day, &second);
    churn(&day);
    assert!(contents(&first) == before && contents(&second) == after);
    assert_eq!(read_whole(&first), events(0..1000));
    assert_eq!(read_whole(&second), events(0..end));
}

#[test]
fn a_follower_continues_after_the_writer_has_left_linked_files() {
    let scratch = scratch();
    let day = scratch.join("day");
    append(&mut small().opened(&day), 0..1).expect("appended");
    let mut follow = Follow::open(&day, 0).expect("opened");
    assert!(follow.wait(LONG).expect("watched") && follow.next_event().expect("whole").is_some());
    link_all(&day, &scratch.join("backup"));
    std::thread::scope(|scope| {
        scope.spawn(|| append(&mut small().opened(&day), 1..2).expect("appended"));
        assert!(follow.wait(LONG).expect("watched"));
        assert_eq!(follow.next_event().expect("whole").map(|event| event.sequence), Some(1));
    });
}

#[test]
fn a_segment_that_another_program_has_open_is_not_recycled() {
    let scratch = scratch();
    append(&mut small().frame_size(500).opened(&scratch), 0..1000).expect("appended");
    let open = |path: &PathBuf| (File::open(path).expect("there"), read_file(path));
    let readers: Vec<_> = segments(&scratch)[..2].iter().map(open).collect();
    churn(&scratch);
    for (mut file, before) in readers {
        let mut now = Vec::new();
        file.read_to_end(&mut now).expect("readable");
        assert!(now == before);
    }
}
