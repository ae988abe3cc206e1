//! Suspending a journal, and reopening it.

use std::fs;
use std::path::Path;

use disruptor_journal::tools::Truncation;
use disruptor_journal::{Error, Journal, Options, Tail};
use testkit::{read_file, remove_file, write_file};

use crate::common;
use crate::common::{Opening, new_directory};

fn read(tail: &Tail) -> Vec<Vec<u8>> {
    let (mut follow, mut events) = (tail.follow(0).expect("nothing was removed"), Vec::new());
    while let Some(event) = follow.next_event().expect("readable") {
        events.push(event.bytes.to_vec());
    }
    events
}

fn sizes(directory: &Path) -> u64 {
    fs::read_dir(directory)
        .expect("listed")
        .map(|it| it.expect("an entry").metadata().expect("there").len())
        .sum()
}

#[test]
fn a_journal_continues_after_each_suspension_across_segments() {
    let scratch = new_directory();
    for (name, starts_small) in [("small", true), ("usual", false)] {
        let (directory, options) = (scratch.join(name), Options::new().start_small(starts_small));
        let mut suspended = options.clone().open_suspended(&directory).expect("created");
        let (tail, mut written) = (suspended.tail(), Vec::new());
        for round in 0..24_usize {
            let mut journal = suspended.reopen().expect("reopened");
            for length in (0..round % 3).map(|index| (round * round * 997 + index) % 150_000) {
                written.push(vec![round as u8; length]);
                journal.append(&written[written.len() - 1][..], true).expect("written");
            }
            suspended = journal.suspend().expect("suspended");
            assert_eq!(suspended.next_sequence(), written.len() as i64);
        }
        assert!(read(&tail) == written, "a tail from before all suspensions reads every event");
        assert!(matches!(Journal::open(&directory), Err(Error::Locked { .. })));
        drop(suspended);
        let mut journal =
            options.clone().open_suspended(&directory).expect("opened").reopen().expect("reopened");
        written.push(b"last".to_vec());
        journal.append(&b"last"[..], true).expect("written");
        drop(journal);
        // The default options check every frame.
        let checked = Journal::open(&directory).expect("it is intact");
        assert!(checked.torn().is_none() && read(&checked.tail()) == written);
    }
}

#[test]
fn a_journal_that_starts_small_has_one_small_segment() {
    let scratch = new_directory();
    let mut journal = Options::new().start_small(true).opened(&scratch);
    journal.append(&b"sell"[..], true).expect("written");
    assert!(!journal.is_preparing());
    assert!(sizes(&scratch) < 65 << 10);
}

#[test]
fn a_suspended_journal_neither_reads_nor_writes_another_journal_at_its_path() {
    let scratch = new_directory();
    let directory = scratch.join("day");
    let suspended = Options::new().open_suspended(&directory).expect("created");
    fs::remove_dir_all(&directory).expect("removed");
    let mut other = Journal::open(&directory).expect("created");
    other.append(&b"other"[..], true).expect("written");
    for error in
        [suspended.tail().follow(0).expect_err("replaced"), suspended.reopen().expect_err("replaced")]
    {
        assert!(error.to_string().contains("removed or replaced"), "{error}");
    }
    assert_eq!(read(&other.tail()), [b"other"]);
}

#[test]
fn a_suspended_journal_without_segments_is_damaged() {
    let scratch = new_directory();
    let suspended = Options::new().open_suspended(&scratch).expect("created");
    for segment in common::segments(&scratch) {
        remove_file(segment);
    }
    let error = suspended.tail().follow(0).expect_err("it has no segment");
    assert_eq!(error.damaged_file(), Some(scratch.path()), "{error}");
}

#[test]
fn a_segment_that_was_overwritten_by_a_backup_is_not_continued() {
    let scratch = new_directory();
    let suspended = Options::new().open_suspended(&scratch).expect("created");
    let segment = scratch.join("00000000000000000001.segment");
    let backup = read_file(&segment);
    let mut journal = suspended.reopen().expect("reopened");
    journal.append(&b"sell"[..], true).expect("written");
    let suspended = journal.suspend().expect("suspended");
    write_file(&segment, backup);
    assert!(suspended.reopen().expect_err("replaced").to_string().contains("removed or replaced"));
}

#[test]
fn an_unlocked_journal_reopens_only_if_no_other_writer_came() {
    let scratch = new_directory();
    let unlocked = || {
        drop(Journal::open(&scratch).expect("opened"));
        // Modification times have a coarse resolution, so make sure that the next write changes them.
        for entry in fs::read_dir(&scratch).expect("listed") {
            let file = fs::File::open(entry.expect("an entry").path()).expect("opened");
            file.set_modified(std::time::UNIX_EPOCH).expect("set");
        }
        let mut suspended = Options::new().open_suspended(&scratch).expect("opened");
        suspended.unlock();
        suspended
    };
    let journal = unlocked().reopen().expect("reopened");
    assert!(matches!(Journal::open(&scratch), Err(Error::Locked { .. })));
    drop(journal);

    let (suspended, other) = (unlocked(), Journal::open(&scratch).expect("the lock is free"));
    assert!(matches!(suspended.reopen(), Err(Error::Locked { .. })));
    drop(other);

    let (suspended, mut other) = (unlocked(), Journal::open(&scratch).expect("the lock is free"));
    other.append(&b"sell"[..], true).expect("written");
    drop(other);
    assert!(suspended.reopen().is_err());
    assert_eq!(read(&Journal::open(&scratch).expect("intact").tail()), [b"sell"]);
}

#[test]
fn a_suspended_journal_keeps_other_writers_out_without_its_lock_file() {
    let scratch = new_directory();
    let mut suspended = Options::new().open_suspended(&scratch).expect("created");
    for _ in 0..2 {
        remove_file(scratch.join("lock"));
        // The first attempt leaves a new lock file for the second.
        assert!(matches!(Truncation::plan(&scratch, Some(0)), Err(Error::Locked { .. })));
        assert!(matches!(Journal::open(&scratch), Err(Error::Locked { .. })));
        let mut journal = suspended.reopen().expect("reopened");
        journal.append(&b"sell"[..], true).expect("written");
        suspended = journal.suspend().expect("suspended");
    }
    remove_file(scratch.join("lock"));
    drop(suspended);
    assert_eq!(Journal::open(&scratch).expect("the lock is free").next_sequence(), 2);
}
