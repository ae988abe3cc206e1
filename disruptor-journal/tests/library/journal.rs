//! Writing, reading, segments, retention and snapshots without faults.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use crate::common::{self, Appending, Opening, events, read_whole, segments, small, with_extension};
use disruptor_journal::{Check, Error, Journal, Options, Reader, Retention, Snapshots, SyncPolicy};
use testkit::{Patience, read_file, remove_file, until, write_file};

const POLICIES: [SyncPolicy; 3] =
    [SyncPolicy::Batch, SyncPolicy::Interval(Duration::from_millis(2)), SyncPolicy::None];

#[test]
fn events_survive_segment_changes_and_reopening() {
    for sync in POLICIES {
        let scratch = common::scratch();
        let mut written = 0;
        for opening in 1..=4 {
            let mut journal = small().sync(sync).opened(&scratch);
            assert_eq!((journal.next_sequence(), journal.torn()), (written, None), "{sync:?}");
            for batch in [1, 7, 300, 20, opening * 11] {
                journal.append_events(written..written + batch);
                written += batch;
            }
            assert_eq!(journal.next_sequence(), written);
            journal.close().expect("closed");
            assert_eq!(read_whole(&scratch), events(0..written), "{sync:?}");
        }
        assert!(segments(&scratch).len() > 3, "{sync:?}: several segments");
        assert!(Reader::open(&scratch).expect("readable").is_closed());
    }
}

#[test]
fn a_batch_is_durable_after_its_last_event() {
    let scratch = common::scratch();
    let mut journal = small().opened(&scratch);
    journal.append(b"first", false).expect("appended");
    assert_eq!((journal.durable(), journal.next_sequence()), (0, 1));
    journal.append(b"second", true).expect("appended");
    assert_eq!(journal.durable(), 2);
    // An unfinished batch isn't stored.
    journal.append(b"third", false).expect("appended");
    drop(journal);
    assert_eq!(read_whole(&scratch), [&b"first"[..], b"second"]);
}

#[test]
fn events_become_durable_after_the_sync_interval_without_new_events() {
    let scratch = common::scratch();
    let sync = SyncPolicy::Interval(Duration::from_millis(1));
    let mut journal = small().sync(sync).opened(&scratch);
    journal.append_events(0..1000);
    until("all events are durable", || journal.durable() >= 1000);
}

#[test]
fn replay_can_begin_at_any_sequence() {
    let scratch = common::scratch();
    let mut journal = small().frame_size(500).opened(&scratch);
    journal.append_events(0..1);
    journal.append_events(1..900);
    journal.append_events(900..901);
    drop(journal);
    let expected = events(0..901);
    for check in [Check::All, Check::Tail] {
        let reader = Reader::open_checked(&scratch, check).expect("readable");
        for from in 0..=901 {
            let mut replay = reader.replay(from).expect("there");
            assert_eq!(replay.next_sequence(), from);
            let next =
                replay.next_event().expect("whole").map(|event| (event.sequence, event.bytes.to_vec()));
            assert_eq!(next, expected.get(from as usize).map(|bytes| (from, bytes.clone())), "{check:?}");
        }
        let rest: Vec<_> = reader.replay(450).expect("there").map(|event| event.expect("whole").1).collect();
        assert_eq!(rest, expected[450..]);
        assert!(matches!(reader.replay(902), Err(Error::Beyond { wanted: 902, next: 901 })));
        assert!(matches!(reader.replay(-1), Err(Error::Gone { wanted: -1, first: 0 })));
    }
}

#[test]
fn events_can_have_any_size_up_to_a_segment() {
    let scratch = common::scratch();
    let mut journal = small().opened(&scratch);
    let mut expected = Vec::new();
    for size in [0, 1, 7, 8, 9, 4095, 12_000, 12_288 - 56 - 4 - 8 - 4] {
        let event = vec![size as u8; size];
        journal.append(&event, size % 2 == 0).expect("appended");
        expected.push(event);
    }
    let too_large = journal.append(&vec![1; 12_288], true).expect_err("too large");
    assert!(matches!(too_large, Error::TooLarge { sequence: 8, bytes: 12_288, .. }), "{too_large}");
    assert!(matches!(journal.append(b"more", true), Err(Error::Failed(_))), "it accepts no more events");
    drop(journal);
    assert_eq!(read_whole(&scratch), expected);
}

/// The sizes of a journal's first segments, which grow up to 2 MiB.
const GROWING: [u64; 4] = [256 << 10, 512 << 10, 1 << 20, 2 << 20];

fn lengths(directory: &Path) -> Vec<u64> {
    segments(directory).iter().map(|path| path.metadata().expect("there").len()).collect()
}

#[test]
fn an_empty_journal_uses_less_than_one_mebibyte() {
    for sync in POLICIES {
        let scratch = common::scratch();
        let journal = Options::new().sync(sync).opened(&scratch);
        until("the next segment is made", || segments(&scratch).len() == 2);
        journal.close().expect("closed");
        assert_eq!(lengths(&scratch), GROWING[..2], "{sync:?}");
        let files = fs::read_dir(&scratch).expect("the journal");
        let taken: u64 =
            files.map(|file| file.expect("there").metadata().expect("there").blocks() * 512).sum();
        assert!(taken < 1 << 20, "{sync:?}: {taken} bytes of the disk");
    }
}

#[test]
fn segments_grow_up_to_the_limit_and_keep_their_length() {
    let scratch = common::scratch();
    let open = || Options::new().segment_size(2 << 20).opened(&scratch);
    let mut seen = Vec::new();
    for opening in 0..3 {
        let mut journal = open();
        for batch in opening * 25..(opening + 1) * 25 {
            journal.append_events(batch * 2500..(batch + 1) * 2500);
            let now = lengths(&scratch);
            assert!(now.starts_with(&seen), "{now:?}, and {seen:?} before");
            seen = now;
        }
    }
    let (growing, largest) = seen.split_at(GROWING.len());
    assert!(growing == GROWING && largest.len() > 2, "{seen:?}");
    assert!(largest.iter().all(|length| *length == 2 << 20), "{seen:?}");
    assert!(read_whole(&scratch) == events(0..3 * 25 * 2500));
}

/// These events don't fit into the preallocated next segment, so the journal has to create a larger one.
#[test]
fn a_small_journal_accepts_large_events_and_batches() {
    let scratch = common::scratch();
    let mut expected = Vec::new();
    for lengths in
        [&[10, 3 << 20, 10][..], &[(8 << 20) - 4096 - 56 - 4 - 8 - 4, 10], &[1000; 9000], &[7 << 20; 3]]
    {
        let mut journal = Options::new().segment_size(8 << 20).opened(&scratch);
        for (number, length) in lengths.iter().enumerate() {
            let event = vec![number as u8 | 1; *length];
            journal.append(&event, number + 1 == lengths.len()).expect("appended");
            expected.push(event);
        }
        assert_eq!(journal.durable(), expected.len() as i64);
        journal.close().expect("closed");
        assert!(read_whole(&scratch) == expected);
    }
}

#[test]
fn a_journal_allows_only_one_writer() {
    let scratch = common::scratch();
    let journal = small().opened(&scratch);
    let refused = small().open(&scratch).expect_err("it is being written");
    assert!(matches!(&refused, Error::Locked { .. }), "{refused}");
    assert!(refused.to_string().contains("there can be only one writer"), "{refused}");
    // Readers need no lock.
    assert_eq!(Reader::open(&scratch).expect("readable").next_sequence(), 0);
    drop(journal);
    small().open(&scratch).expect("free again");
}

#[test]
fn invalid_options_are_refused_with_an_explanation() {
    let scratch = common::scratch();
    let open = |options: Options| options.open(scratch.join("none")).expect_err("refused").to_string();
    assert!(open(Options::new().segment_size(5000)).contains("a multiple of 4096 from 16384"));
    assert!(open(Options::new().segment_size(4096)).contains("cannot have 4096 bytes"));
    assert!(open(Options::new().sync(SyncPolicy::Interval(Duration::ZERO))).contains("`SyncPolicy::Batch`"));
    assert!(open(Options::new().snapshots_kept(0)).contains("at least one snapshot"));
    assert!(open(Options::new().first_sequence(i64::MAX)).contains("use 0 to 4611686018427387904"));
    assert!(!scratch.join("none").exists(), "nothing was begun");
    let none = Reader::open(&scratch).expect_err("no journal");
    assert!(matches!(none, Error::NoJournal { .. }));
}

#[test]
fn snapshots_release_segments_for_reuse() {
    let scratch = common::scratch();
    let open = || small().retention(Retention::Snapshot).snapshots_kept(1).opened(&scratch);
    let mut journal = open();
    let snapshots = journal.snapshots().expect("open");
    let mut written = 0;
    for round in 1..=6 {
        for _ in 0..40 {
            journal.append_events(written..written + 25);
            written += 25;
        }
        snapshots.save(written, format!("state of {written}").as_bytes()).expect("saved");
        until("old segments go", || segments(&scratch).len() <= 4);
        assert_eq!(snapshots.list().expect("listed").last(), Some(&written), "round {round}");
    }
    until("old snapshots go", || snapshots.list().expect("listed") == [written]);
    let ahead = snapshots.save(written + 1, b"").expect_err("not journaled");
    assert!(matches!(ahead, Error::NotDurable { .. }), "{ahead}");
    journal.append_events(written..written + 10);
    drop(journal);

    let contents = disruptor_journal::tools::list(&scratch, |_| {}).expect("listed");
    assert!(contents.segments.iter().any(|segment| segment.recycled), "{contents:?}");
    assert!(contents.segments[0].first > 0 && contents.closed && contents.torn.is_none());
    let mut journal = open();
    let snapshot = journal.snapshots().expect("open").latest().expect("whole").expect("there is one");
    assert_eq!((snapshot.sequence, snapshot.state), (written, format!("state of {written}").into_bytes()));
    let rest: Vec<_> =
        journal.resume(snapshot.sequence).expect("there").map(|event| event.expect("whole").1).collect();
    assert_eq!(rest, events(written..written + 10));
    assert!(matches!(journal.resume(0), Err(Error::Gone { wanted: 0, .. })));
}

#[test]
fn retention_by_size_and_age_removes_segments() {
    for (retention, most) in [(Retention::Size(64 << 10), 5), (Retention::Age(Duration::ZERO), 3)] {
        let scratch = common::scratch();
        let mut journal = small().retention(retention).opened(&scratch);
        for batch in 0..200 {
            journal.append_events(batch * 25..(batch + 1) * 25);
        }
        until("old segments go", || segments(&scratch).len() <= most);
        assert!(with_extension(&scratch, "spare").len() <= 2);
        drop(journal);
        let reader = Reader::open(&scratch).expect("readable");
        let first = reader.first_sequence();
        assert!(first > 0 && reader.next_sequence() == 5000, "{retention:?}: {first}");
        assert_eq!(read_whole(&scratch), events(first..5000));
    }
}

/// Triggers retention, and waits until it has finished. It replaces the snapshot twice, because a retention
/// run that was already in progress could remove the first snapshot. Only a new run can remove the second.
fn run_retention(snapshots: &Snapshots, from: i64) {
    snapshots.save(from, b"").expect("saved");
    for sequence in [from + 1, from + 2] {
        snapshots.save(sequence, b"").expect("saved");
        until("the old snapshot goes", || snapshots.list().expect("listed") == [sequence]);
    }
}

/// Retention runs during the replay and would otherwise remove nearly all segments.
#[test]
fn retention_keeps_segments_that_a_replay_still_needs() {
    let scratch = common::scratch();
    let mut journal = small().frame_size(500).opened(&scratch);
    journal.append_events(0..3000);
    drop(journal);
    let options = small().retention(Retention::Size(0)).snapshots_kept(1);
    let mut journal = options.opened(&scratch);
    let snapshots = journal.snapshots().expect("open");
    let all = segments(&scratch);
    assert!(all.len() > 8);
    let mut replay = journal.resume(0).expect("there");
    run_retention(&snapshots, 0);
    let left = segments(&scratch);
    assert!(left.starts_with(&all), "none of them was read: {left:?} of {all:?}");
    // The stage gets the replayed events, and later writes new segments.
    let mut stage = journal.stage::<[u8]>();
    while let Some(event) = replay.next_event().expect("kept") {
        stage(event.bytes, event.sequence % 100 == 99).expect("it is there");
        if event.sequence == 1500 {
            run_retention(&snapshots, 100);
            let left = segments(&scratch);
            assert!(
                !left.contains(&all[0]) && left.contains(&all[all.len() / 2 + 1]),
                "half were read: {left:?}"
            );
        }
    }
    drop((stage, replay));
    journal.append_events(3000..6000);
    until("old segments go", || segments(&scratch).len() <= 3);
}

/// While a journal is being written, readers see a prefix of its events and never report damage.
#[test]
fn a_journal_can_be_read_while_it_is_written() {
    let scratch = common::scratch();
    let mut journal = Options::new().segment_size(1 << 16).frame_size(2000).opened(&scratch);
    let directory = scratch.path().to_owned();
    let reads = std::thread::spawn(move || {
        let (mut reads, mut found) = (0, 0);
        while found < 20_000 {
            let events = read_whole(&directory);
            assert!(events.len() >= found);
            found = events.len();
            assert_eq!(events.last(), (found > 0).then(|| common::event(found as i64 - 1)).as_ref());
            reads += 1;
        }
        reads
    });
    let mut written = 0;
    let mut patience = Patience::default();
    while written < 20_000 || !reads.is_finished() {
        if written < 20_000 {
            journal.append_events(written..written + 100);
            written += 100;
        }
        std::thread::sleep(Duration::from_micros(100));
        patience.check("the reader ends");
    }
    assert!(reads.join().expect("never damaged") > 0);
}

#[test]
fn a_journal_of_another_version_is_refused_with_an_explanation() {
    let scratch = common::scratch();
    drop(small().opened(&scratch));
    let segment = &segments(&scratch)[0];
    let mut bytes = read_file(segment);
    bytes[8] = 2;
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..4096]);
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    write_file(segment, bytes);
    let refused = Journal::open(&scratch).expect_err("another version");
    assert!(matches!(refused, Error::Version { found: 2, known: 1, .. }), "{refused}");
}

#[test]
fn a_missing_or_foreign_segment_is_reported_as_damage() {
    let scratch = common::scratch();
    let mut journal = small().opened(&scratch);
    journal.append_events(0..2000);
    drop(journal);
    let other = common::scratch();
    let mut journal = small().opened(&other);
    journal.append_events(0..2000);
    drop(journal);
    let missing = &segments(&scratch)[2];
    let bytes = read_file(missing);
    remove_file(missing);
    let refused = small().open(&scratch).expect_err("a segment is missing").to_string();
    assert!(refused.contains(missing.to_str().expect("Unicode")) && refused.contains("no file"), "{refused}");
    fs::copy(&segments(&other)[2], missing).expect("copied");
    let refused = small().open(&scratch).expect_err("of another journal").to_string();
    assert!(refused.contains("a segment of journal"), "{refused}");
    write_file(missing, bytes);
    small().open(&scratch).expect("whole again");
}

#[test]
fn extreme_options_work() {
    for options in [
        small().sync(SyncPolicy::Interval(Duration::MAX)),
        small().sync(SyncPolicy::Interval(Duration::from_nanos(1))),
        small().frame_size(0),
        small().frame_size(usize::MAX),
        small().first_sequence(1 << 62),
        small().retention(Retention::Age(Duration::MAX)),
        small().retention(Retention::Size(u64::MAX)).keep_at_most(0),
        small().retention(Retention::Size(0)).keep_from(i64::MIN),
        small().retention(Retention::Snapshot).snapshots_kept(usize::MAX),
        small().start_small(true),
    ] {
        let scratch = common::scratch();
        let mut journal = options.clone().opened(&scratch);
        for sequence in 0..1000 {
            journal.append(&common::event(sequence), sequence % 500 == 499).expect("appended");
        }
        journal.apply_retention().expect("applied");
        journal.suspend().expect("suspended").reopen().expect("reopened").close().expect("closed");
        assert!(read_whole(&scratch) == events(0..1000), "{options:?}");
    }
}

#[test]
fn a_size_limit_is_kept_closely_also_after_readers_held_it_back() {
    const LIMIT: u64 = 8 << 20;
    let scratch = common::scratch();
    let options = Options::new().sync(SyncPolicy::None).retention(Retention::Size(LIMIT)).keep_from(0);
    let mut journal = options.opened(&scratch);
    common::large::append(&mut journal, 300).expect("appended");
    journal.tail().keep_from(i64::MAX);
    journal.apply_retention().expect("applied");
    let tail = journal.tail();
    journal.close().expect("closed");
    let files = fs::read_dir(&scratch).expect("listed");
    let bytes: u64 = files.map(|file| file.expect("there").metadata().expect("there").len()).sum();
    let kept = (300 - tail.first_sequence().expect("readable")) as u64 * common::large::LARGE as u64;
    assert!(bytes < LIMIT * 7 / 4 && kept > LIMIT / 2, "{kept} bytes of events in {bytes}");
}

#[test]
fn joined_events_share_a_frame_even_beyond_the_segment_size() {
    let scratch = common::scratch();
    let mut journal = small().frame_size(100).opened(&scratch);
    for sequence in 0..1020 {
        let encode = |into: &mut disruptor_journal::Encoder<'_>| {
            into.put(&common::event(sequence));
            Ok(())
        };
        match sequence {
            _ if (10..1001).contains(&sequence) && sequence != 999 => journal.append_joined_with(encode),
            _ => journal.append_with(sequence == 1019, encode),
        }
        .expect("appended");
    }
    drop(journal);
    let mut frames = Vec::new();
    disruptor_journal::tools::inspect(&scratch, |_, _, frame| frames.push(frame.first..frame.end()))
        .expect("whole");
    assert!(frames.contains(&(10..1000)) && frames.contains(&(1000..1002)), "{frames:?}");
    assert!(!frames.contains(&(1002..1020)), "later frames have the usual size");
    assert_eq!(read_whole(&scratch), events(0..1020));
}

#[test]
fn a_lowered_size_limit_does_not_wait_for_the_large_segments_to_fill() {
    const LIMIT: u64 = 2 << 20;
    let scratch = common::scratch();
    let options = || Options::new().sync(SyncPolicy::None);
    let mut journal = options().opened(&scratch);
    // These reach only just into the segment of 16 MiB.
    let before = (17 << 20) / common::large::LARGE as i64;
    common::large::append(&mut journal, before).expect("appended");
    journal.close().expect("closed");

    let mut journal = options().retention(Retention::Size(LIMIT)).opened(&scratch);
    journal.apply_retention().expect("applied");
    let after = before + 3 * LIMIT as i64 / common::large::LARGE as i64;
    common::large::append(&mut journal, after).expect("appended");
    journal.close().expect("closed");
    let files = fs::read_dir(&scratch).expect("listed");
    let bytes: u64 = files.map(|file| file.expect("there").metadata().expect("there").len()).sum();
    assert!(bytes < 4 * LIMIT, "{bytes}");
}
