//! Failing system calls: a full disk, a broken disk, and directories that are missing or read-only.

mod common;

use std::fs;
use std::path::Path;
use std::time::Duration;

use common::{
    Appending, Opening, append, events, read, read_whole, scratch, scratch_on_disk, segments, small,
};
use disruptor_journal::tools::{self, Patch, Salvage, Truncation};
use disruptor_journal::{Check, Error, Journal, Reader, Retention, SyncPolicy, faults};
use testkit::{read_file, write_file};

const EIO: i32 = 5;
const ENOSPC: i32 = 28;

/// Writes batches until one fails. Returns the error and the number of events that were acknowledged before.
fn write_until_failure(journal: &mut Journal) -> (Error, i64) {
    let mut written = journal.next_sequence();
    for _ in 0..10_000 {
        match append(journal, written..written + 10) {
            Ok(()) => written += 10,
            Err(error) => return (error, written),
        }
    }
    panic!("nothing has failed");
}

#[test]
fn every_failing_disk_operation_is_an_error_and_loses_no_durable_event() {
    for (step, errno, action) in [
        ("frame.write.before", ENOSPC, "write"),
        ("frame.write.half", ENOSPC, "write"),
        ("frame.write.half", EIO, "write"),
        ("frame.write.after", EIO, "write"),
        ("frame.sync.before", EIO, "sync"),
        ("frame.sync.after", EIO, "sync"),
        ("segment.create.before", ENOSPC, "create"),
        ("zeroes.write.half", ENOSPC, "write"),
        ("segment.write.before", EIO, "write"),
        ("segment.sync.before", EIO, "sync"),
        ("segment.rename.before", EIO, "rename"),
        ("segment.directory.after", EIO, "sync the directory"),
        ("segment.changed", EIO, "go on to"),
    ] {
        let scratch = scratch();
        let mut journal = small().opened(&scratch);
        journal.append_events(0..30);
        faults::fail(&scratch, step, 3, errno);
        let (error, acknowledged) = write_until_failure(&mut journal);
        let Error::Io { action: failed, source, .. } = &error else { panic!("{step}: {error}") };
        assert_eq!((*failed, source.raw_os_error()), (action, Some(errno)), "{step}");
        // The journal never retries a failed step.
        faults::mend(&scratch);
        assert!(matches!(journal.append(b"more", true), Err(Error::Failed(_))), "{step}");
        assert!(journal.close().is_err(), "{step}");
        let found = read(&scratch).unwrap_or_else(|error| panic!("{step}: {error}"));
        let all = acknowledged..=acknowledged + 10;
        assert!(all.contains(&(found.len() as i64)), "{step}: {} of {acknowledged}", found.len());
        assert_eq!(found, events(0..found.len() as i64), "{step}");
        // Once the disk works again, the journal can be reopened and written.
        let mut journal = small().open(&scratch).unwrap_or_else(|error| panic!("{step}: {error}"));
        let next = journal.next_sequence();
        journal.append_events(next..next + 400);
        drop(journal);
        assert_eq!(read_whole(&scratch), events(0..next + 400), "{step}");
    }
}

/// Creates a journal with 30 durable events, followed by events whose sync has failed. The later events can
/// be read from the files, but aren't on the disk.
fn fail_a_sync(directory: &Path, sync: SyncPolicy) {
    faults::disk(directory);
    let mut journal = small().sync(sync).opened(directory);
    journal.append_events(0..30);
    journal.close().expect("closed");
    let mut journal = small().sync(sync).opened(directory);
    faults::fail(directory, "frame.sync.before", 0, EIO);
    // If batches aren't synced individually, the test must fill several segments to trigger the first sync.
    for batch in 3..if sync == SyncPolicy::Batch { 4 } else { 80 } {
        if append(&mut journal, batch * 10..(batch + 1) * 10).is_err() {
            break;
        }
    }
    journal.close().expect_err("a sync has failed");
    faults::mend(directory);
}

const POLICIES: [SyncPolicy; 3] =
    [SyncPolicy::Batch, SyncPolicy::Interval(Duration::from_millis(1)), SyncPolicy::None];

#[test]
fn reopening_to_write_makes_events_of_a_failed_sync_durable() {
    for sync in POLICIES {
        for check in [Check::All, Check::Tail] {
            let scratch = scratch();
            fail_a_sync(&scratch, sync);
            let mut journal = small().sync(sync).check(check).opened(&scratch);
            let next = journal.next_sequence();
            assert!(next >= 30 && journal.durable() == next, "{sync:?}: {next}");
            journal.append_events(next..next + 10);
            journal.close().expect("closed");
            faults::restart(&scratch);
            assert_eq!(read_whole(&scratch), events(0..next + 10), "{sync:?}, {check:?}");
        }
    }
}

/// Simulates a power failure right after the journal is reopened, before any new event is appended.
#[test]
fn a_journal_reopened_after_a_failed_sync_keeps_all_durable_events() {
    for sync in POLICIES {
        let scratch = scratch();
        fail_a_sync(&scratch, sync);
        let journal = small().sync(sync).opened(&scratch);
        let durable = journal.durable();
        // Stop the journal's threads, or they would continue writing after the simulated reboot.
        journal.abandon();
        faults::restart(&scratch);
        assert_eq!(read_whole(&scratch), events(0..durable), "{sync:?}");
    }
}

#[test]
fn a_reader_after_a_failed_sync_returns_only_events_on_the_disk() {
    for sync in POLICIES {
        for check in [Check::All, Check::Tail] {
            let scratch = scratch();
            fail_a_sync(&scratch, sync);
            let reader = Reader::open_checked(&scratch, check).expect("whole");
            let shown: Result<Vec<_>, _> = reader.replay(0).expect("from the start").collect();
            let shown = shown.expect("whole").len() as i64;
            assert!(shown >= 30 && shown == reader.next_sequence(), "{sync:?}: {shown}");
            faults::restart(&scratch);
            let left = read_whole(&scratch);
            assert!(left == events(0..shown), "{sync:?}, {check:?}: {shown}, and {} left", left.len());
        }
    }
}

#[test]
fn a_reader_of_a_disk_that_cannot_sync_returns_only_durable_events() {
    for sync in POLICIES {
        let scratch = scratch();
        fail_a_sync(&scratch, sync);
        faults::fail(&scratch, "doubtful.sync.before", 0, EIO);
        let shown = read_whole(&scratch).len() as i64;
        faults::restart(&scratch);
        let left = read_whole(&scratch).len() as i64;
        assert!((30..=left).contains(&shown), "{sync:?}: {shown} of {left}");
    }
}

/// After a failure, users are likely to run the tools first.
#[test]
fn reading_after_a_failed_sync_does_not_lose_events_for_the_next_writer() {
    let scratch = scratch_on_disk();
    fail_a_sync(&scratch, SyncPolicy::None);
    let shown = Reader::open(&scratch).expect("whole").next_sequence();
    let mut inspected = 0;
    tools::inspect(&scratch, |_, _, frame| inspected = frame.end()).expect("whole");
    let verified = tools::verify(&scratch, |_| {}).expect("whole").events as i64;
    assert_eq!((inspected, verified), (shown, shown));
    let next = small().opened(&scratch).next_sequence();
    assert!(shown < next, "{shown} {next}");
    faults::restart(&scratch);
    assert_eq!(read_whole(&scratch), events(0..next));
}

#[test]
fn truncation_after_a_failed_sync_ends_the_journal_at_the_planned_sequence() {
    for sync in POLICIES {
        let scratch = scratch();
        fail_a_sync(&scratch, sync);
        let plan = Truncation::plan(&scratch, None).expect("planned");
        let end = plan.end();
        plan.apply().expect("cut off");
        faults::restart(&scratch);
        assert_eq!(read_whole(&scratch), events(0..end), "{sync:?}");
    }
}

#[test]
fn a_snapshot_after_a_failed_sync_covers_only_stored_events() {
    for sync in POLICIES {
        let scratch = scratch();
        fail_a_sync(&scratch, sync);
        let options = || small().sync(sync).retention(Retention::Snapshot).snapshots_kept(1);
        let mut journal = options().opened(&scratch);
        let next = journal.next_sequence();
        journal.snapshots().expect("open").save(next, b"state").expect("all is durable");
        journal.append_events(next..next + 5);
        journal.close().expect("closed");
        faults::restart(&scratch);
        let journal = options().open(&scratch).expect("whole");
        let snapshot = journal.snapshots().expect("open").latest().expect("whole").expect("there is one");
        assert_eq!((snapshot.sequence, journal.next_sequence()), (next, next + 5), "{sync:?}");
    }
}

#[test]
fn opening_on_a_disk_that_still_fails_returns_an_error_and_loses_nothing() {
    let scratch = scratch();
    fail_a_sync(&scratch, SyncPolicy::Batch);
    faults::fail(&scratch, "recovered.sync.before", 0, EIO);
    for _ in 0..3 {
        let error = small().open(&scratch).expect_err("it cannot be synced");
        assert!(matches!(error, Error::Io { action: "sync", .. }), "{error}");
    }
    faults::mend(&scratch);
    let journal = small().opened(&scratch);
    let durable = journal.durable();
    assert!((30..=40).contains(&durable), "{durable}");
    journal.close().expect("closed");
    faults::restart(&scratch);
    assert_eq!(read_whole(&scratch), events(0..durable));
}

#[test]
fn each_new_directory_is_synced_before_the_next_one() {
    const MADE: [&str; 4] = ["a", "a/b", "a/b/c", "a/b/c/day"];
    for synced in 0..=MADE.len() {
        let scratch = scratch();
        let directory = scratch.join(MADE[3]);
        faults::fail(&scratch, "parent.directory.after", synced as u64, EIO);
        let opened = small().open(&directory);
        assert_eq!(opened.is_ok(), synced == MADE.len());
        let made = MADE.iter().filter(|made| scratch.join(made).exists()).count();
        assert_eq!(made, MADE.len().min(synced + 1));
        drop(opened);
        faults::mend(&scratch);
        small().opened(&directory).close().expect("closed");
    }
}

#[test]
fn a_failed_background_sync_fails_the_journal() {
    for sync in [SyncPolicy::Interval(Duration::from_millis(1)), SyncPolicy::None] {
        let scratch = scratch();
        let mut journal = small().sync(sync).opened(&scratch);
        faults::fail(&scratch, "frame.sync.before", 0, EIO);
        let (error, _) = write_until_failure(&mut journal);
        assert!(matches!(error, Error::Io { action: "sync", .. }), "{error}");
        faults::mend(&scratch);
        let durable = journal.durable();
        std::thread::sleep(Duration::from_millis(20));
        assert_eq!(journal.durable(), durable, "nothing counts as durable any more");
    }
}

#[test]
fn a_failed_snapshot_keeps_the_previous_one() {
    for step in
        ["snapshot.create.before", "snapshot.write.half", "snapshot.sync.before", "snapshot.rename.before"]
    {
        let scratch = scratch();
        let mut journal = small().opened(&scratch);
        journal.append_events(0..30);
        let snapshots = journal.snapshots().expect("open");
        snapshots.save(10, b"ten").expect("saved");
        faults::fail(&scratch, step, 0, ENOSPC);
        snapshots.save(20, b"twenty").expect_err("no room");
        faults::mend(&scratch);
        assert_eq!(snapshots.latest().expect("whole").map(|snapshot| snapshot.sequence), Some(10), "{step}");
        journal.append_events(30..40);
        snapshots.save(20, b"twenty").expect("saved");
        drop(journal);
        assert_eq!(read_whole(&scratch), events(0..40));
    }
}

#[test]
fn removing_the_journals_directory_is_an_error_of_the_next_write() {
    for sync in [SyncPolicy::Batch, SyncPolicy::None] {
        let scratch = scratch();
        let directory = scratch.join("day");
        let mut journal = small().sync(sync).opened(&directory);
        journal.append_events(0..30);
        // Retries if the journal's own thread has just created a segment there.
        while let Err(error) = fs::remove_dir_all(&directory) {
            assert_eq!(error.kind(), std::io::ErrorKind::DirectoryNotEmpty, "{error}");
        }
        let error = append(&mut journal, 30..40).expect_err("what is written there is lost");
        assert!(error.to_string().contains("it was removed while it was being written"), "{error}");
    }
}

#[test]
fn a_read_only_journal_can_be_read_and_refuses_writers() {
    use std::os::unix::fs::PermissionsExt;
    let scratch = scratch();
    let directory = scratch.join("day");
    drop(small().opened(&directory));
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o555)).expect("changed");
    fs::set_permissions(directory.join("lock"), fs::Permissions::from_mode(0o444)).expect("changed");
    let opened = small().open(&directory);
    if rustix::process::geteuid().is_root() {
        // Permissions don't stop root, so the test simulates the OS error.
        drop(opened.expect("root may"));
        faults::fail(&directory, "frame.write.before", 0, 30);
        let refused = small().open(&directory).expect_err("read-only").to_string();
        faults::mend(&directory);
        assert!(refused.contains("cannot write ") && refused.contains("Read-only"), "{refused}");
    } else {
        assert!(matches!(opened, Err(Error::Io { .. })), "{opened:?}");
    }
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).expect("changed");
    assert_eq!(read_whole(&directory), events(0..0));
    assert!(!segments(&directory).is_empty());
}

#[test]
fn a_journal_that_never_got_its_first_mark_is_not_damaged() {
    let scratch = scratch();
    faults::fail(&scratch, "frame.write.before", 0, EIO);
    small().first_sequence(7).open(&scratch).expect_err("the mark can't be written");
    faults::mend(&scratch);
    assert_eq!(small().first_sequence(7).opened(&scratch).next_sequence(), 7);
}

#[test]
fn an_interrupted_patch_leaves_the_intact_events_readable() {
    for step in ["patch.directory.after", "patch.rename.before", "patch.rename.after"] {
        let scratch = scratch();
        let mut journal = small().opened(&scratch);
        journal.append_events(0..10);
        drop(journal);
        let segment = segments(&scratch).remove(0);
        let mut bytes = read_file(&segment);
        // This damages the segment's head, and no event.
        bytes[0] ^= 1;
        write_file(&segment, bytes);

        let salvage = Salvage::open(&scratch).expect("opened");
        let gap = salvage.find_gap(&segment).expect("searched").expect("there is a gap");
        let patch = Patch::begin(salvage, gap).expect("begun");
        faults::fail(&scratch, step, 0, EIO);
        patch.finish().expect_err(step);
        faults::mend(&scratch);

        let mut intact = Vec::new();
        let salvage = Salvage::open(&scratch).expect("opened");
        salvage.read_all(|_, event| intact.push(event.to_vec())).expect("read");
        assert_eq!(intact, events(0..10), "{step}");
    }
}
