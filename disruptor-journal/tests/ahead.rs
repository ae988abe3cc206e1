//! Batches that are written in pieces before they end. These tests use a real disk, with direct I/O if the
//! file system allows it.

mod common;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use common::{
    Appending, FailsOnce, Opening, append, copy, event, events, read_whole, restore, scratch_on_disk,
    segments, small,
};
use disruptor_journal::{Check, Error, Journal, Options, Reader, Retention, Sequence, faults, tools};
use disruptor_pipeline::{All, Handler, disruptor};
use testkit::{read_file, write_file};

const EIO: i32 = 5;

/// Writes a piece as soon as a block is full.
fn options_with_pieces() -> Options {
    small().frame_size(700).piece_size(1)
}

#[test]
fn events_survive_segment_changes_and_reopening() {
    for (frame_size, piece) in [(1, 1), (700, 1), (700, 5000), (100_000, 1)] {
        let scratch = scratch_on_disk();
        let mut written = 0;
        for opening in 1..=3 {
            let options = small().frame_size(frame_size).piece_size(piece);
            let mut journal = options.opened(&scratch);
            assert_eq!((journal.next_sequence(), journal.torn()), (written, None));
            for batch in [1, 100, 3000, 20, opening * 500] {
                journal.append_events(written..written + batch);
                written += batch;
                assert_eq!(journal.durable(), written);
            }
            journal.close().expect("closed");
            assert_eq!(read_whole(&scratch), events(0..written), "{frame_size} {piece}");
            let reader = Reader::open_checked(&scratch, Check::Tail).expect("whole");
            assert_eq!((reader.next_sequence(), reader.torn()), (written, None));
        }
    }
}

/// Each large batch spans more segments than retention keeps.
#[test]
fn segments_are_reused_only_after_their_batch_has_ended() {
    let scratch = scratch_on_disk();
    let mut journal = options_with_pieces().retention(Retention::Size(0)).opened(&scratch);
    let (mut written, mut is_reused) = (0, false);
    for round in 0..60 {
        let batch = if round % 5 == 4 { 2000 } else { 150 };
        journal.append_events(written..written + batch);
        written += batch;
        // Check in every round, because timing decides which segments get a recycled file. Ignore errors from
        // `list`, because retention may remove a segment while it is being listed.
        is_reused = is_reused
            || tools::list(&scratch, |_| {}).is_ok_and(|it| it.segments.iter().any(|it| it.recycled));
    }
    drop(journal);
    let contents = tools::list(&scratch, |_| {}).expect("listed");
    assert!(is_reused, "no segment was reused: {contents:?}");
    let first = Reader::open(&scratch).expect("whole").first_sequence();
    assert!(first > 0);
    assert_eq!(read_whole(&scratch), events(first..written));
}

/// The first segment of an unfinished batch also holds durable events. Retention must keep that segment until
/// the batch is durable, no matter how many segments follow.
#[test]
fn retention_keeps_the_segments_of_a_batch_that_is_not_durable() {
    let scratch = scratch_on_disk();
    let mut journal = options_with_pieces().retention(Retention::Size(0)).opened(&scratch);
    journal.append_events(0..50);
    faults::fail(&scratch, "frame.sync.before", 0, EIO);
    append(&mut journal, 50..2500).expect_err("it cannot be synced");
    faults::mend(&scratch);
    // Dropping the journal waits for its background thread to finish.
    drop(journal);
    assert!(segments(&scratch).len() > 5);
    let reader = Reader::open(&scratch).expect("whole");
    assert_eq!(reader.first_sequence(), 0);
    assert!(read_whole(&scratch).starts_with(&events(0..50)));
}

#[test]
fn a_batch_without_its_end_is_not_stored() {
    for size in [10, 150, 400, 2500] {
        let scratch = scratch_on_disk();
        let mut written = 0;
        for _ in 0..3 {
            let mut journal = options_with_pieces().opened(&scratch);
            assert_eq!((journal.next_sequence(), journal.torn()), (written, None), "{size}");
            journal.append_events(written..written + 77);
            written += 77;
            for sequence in written..written + size {
                journal.append(&event(sequence), false).expect("appended");
            }
            assert_eq!((journal.durable(), journal.next_sequence()), (written, written + size));
            drop(journal);
            assert_eq!(read_whole(&scratch), events(0..written), "{size}");
        }
    }
}

#[test]
fn an_error_in_a_batch_removes_its_written_events() {
    for size in [150, 400, 2500] {
        let scratch = scratch_on_disk();
        let mut journal = options_with_pieces().opened(&scratch);
        journal.append_events(0..50);
        for sequence in 50..50 + size {
            journal.append(&event(sequence), false).expect("appended");
        }
        let failed = journal.append_with(true, |_| Err("no".into())).expect_err("it cannot be encoded");
        assert!(matches!(failed, Error::Encode { .. }), "{failed}");
        assert_eq!(journal.durable(), 50);
        assert!(matches!(journal.append(b"more", true), Err(Error::Failed(_))));
        drop(journal);
        assert_eq!(read_whole(&scratch), events(0..50), "{size}");
        assert_eq!(options_with_pieces().opened(&scratch).next_sequence(), 50);
    }
}

/// The first pipeline never ends its batch, and a second pipeline then uses the same journal.
#[test]
fn a_second_pipeline_can_use_the_journal_after_an_incomplete_batch() {
    for size in [10, 150, 2500] {
        let scratch = scratch_on_disk();
        let mut journal = options_with_pieces().opened(&scratch);
        journal.append_events(0..50);
        Handler::<Vec<u8>>::on_start(&mut journal);
        Handler::<Vec<u8>>::on_batch_start(&mut journal, 1, 1);
        for sequence in 50..50 + size {
            journal.on_event(&event(sequence), sequence - 50, false).expect("appended");
        }
        Handler::<Vec<u8>>::on_start(&mut journal);
        assert_eq!(journal.next_sequence(), 50);
        // The second batch is shorter than the first. No data from the first batch may remain after it.
        for (sequence, is_last) in [(50, false), (51, true)] {
            journal.on_event(&event(sequence), sequence - 50, is_last).expect("appended");
        }
        let image = common::scratch();
        copy(&scratch, &image);
        assert_eq!(journal.durable(), 52, "{size}");
        assert!(read_whole(&image) == events(0..52), "{size}");
        let reader = Reader::open(&image).expect("whole");
        assert_eq!(reader.torn(), None, "{size}");
        journal.append_events(52..3000);
        journal.close().expect("closed");
        assert!(read_whole(&scratch) == events(0..3000), "{size}");
    }
}

/// After a retry, the same events are redelivered and must not be written again. They become durable when the
/// batch finally ends.
#[test]
fn a_retried_batch_is_written_once() {
    const BATCH: u64 = 2000;
    for (number, flaky) in (0..2 * BATCH as Sequence).step_by(61).chain([BATCH as Sequence - 1]).enumerate() {
        let scratch = scratch_on_disk();
        // Alternate between single-frame pieces and multi-frame pieces, which may only partly fit into the
        // segment.
        let piece = [1, 3000][number % 2];
        let journal = small().frame_size(200).piece_size(piece).opened(&scratch);
        let handlers = All((journal, FailsOnce(Some(flaky))));
        let pipeline = disruptor! {
            event: u64;
            ring: 4096;
            on_error: retry(3);
            both { batch: 2000 } = handlers;
            < both >
        };
        let (mut producer, running) = pipeline.spawn().expect("started");
        for batch in 0..2 {
            let fill = |events: disruptor_pipeline::Batch<'_, u64>| {
                for (event, value) in events.zip(batch * BATCH..) {
                    *event = value;
                }
            };
            producer.publish_batch(BATCH as usize, fill).expect("open");
        }
        drop(producer);
        let All((journal, _)) = running.join().expect("it was retried").both;
        assert_eq!(journal.durable(), 2 * BATCH as Sequence);
        drop(journal);
        let expected: Vec<_> = (0..2 * BATCH).map(|value| value.to_le_bytes().to_vec()).collect();
        assert_eq!(read_whole(&scratch), expected, "failed at {flaky}");
    }
}

/// After a retry the batch may be shorter, and its end may lie in the part that is already written.
#[test]
fn a_retried_batch_can_be_shorter() {
    let scratch = scratch_on_disk();
    let mut journal = options_with_pieces().opened(&scratch);
    Handler::<Vec<u8>>::on_start(&mut journal);
    Handler::<Vec<u8>>::on_batch_start(&mut journal, 1, 1);
    for sequence in 0..400 {
        journal.on_event(&event(sequence), sequence, false).expect("appended");
    }
    for (from, end) in [(0, 100), (100, 700)] {
        Handler::<Vec<u8>>::on_batch_start(&mut journal, 1, 1);
        for sequence in from..end {
            journal.on_event(&event(sequence), sequence, sequence + 1 == end).expect("appended");
        }
        assert!(journal.durable() >= end, "{} of {end}", journal.durable());
    }
    drop(journal);
    assert!(read_whole(&scratch) == events(0..700));
}

/// Here, the journal has already written the events of the unfinished batch to the file, and must erase them.
#[test]
fn a_batch_whose_end_was_missed_is_an_error_and_not_stored() {
    let scratch = scratch_on_disk();
    let mut journal = small().frame_size(1).piece_size(1).opened(&scratch);
    Handler::<Vec<u8>>::on_start(&mut journal);
    Handler::<Vec<u8>>::on_batch_start(&mut journal, 1, 1);
    for sequence in 0..90 {
        journal.on_event(&event(sequence), sequence, false).expect("appended");
    }
    Handler::<Vec<u8>>::on_batch_start(&mut journal, 1, 1);
    let missed = journal.on_event(&event(90), 90, true).expect_err("the journal missed the end of the batch");
    assert!(missed.to_string().contains("missed the end of the batch"), "{missed}");
    assert_eq!(journal.durable(), 0);
    drop(journal);
    assert_eq!(read_whole(&scratch).len(), 0);
}

/// Returns the journal's segments by name.
fn files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let files = segments(directory).into_iter();
    files.map(|path| (path.file_name().expect("a name").into(), read_file(&path))).collect()
}

/// The pieces of a batch span two segments and can reach the disk in any order. After a crash, any subset of
/// their pages may be on disk.
#[test]
fn a_journal_opens_with_any_subset_of_unsynced_pages_of_two_segments() {
    const PAGE: usize = 4096;
    let scratch = scratch_on_disk();
    let mut journal = options_with_pieces().opened(&scratch);
    journal.append_events(0..60);
    testkit::until("the next segment is made", || segments(&scratch).len() >= 2);
    let before = files(&scratch);
    let progress = read_file(scratch.join("progress"));
    journal.append_events(60..400);
    let after = files(&scratch);
    let pristine = common::scratch();
    copy(&scratch, &pristine);
    drop(journal);
    let work = common::scratch();
    let pages: Vec<(usize, usize)> = (0..2)
        .flat_map(|file| (0..before[file].1.len()).step_by(PAGE).map(move |at| (file, at)))
        .filter(|(file, at)| before[*file].1[*at..at + PAGE] != after[*file].1[*at..at + PAGE])
        .collect();
    assert!((4..=7).contains(&pages.len()) && pages.iter().any(|(file, _)| *file == 1), "{pages:?}");
    let mut outcomes = BTreeSet::new();
    for subset in 0..1_u32 << pages.len() {
        for check in [Check::All, Check::Tail] {
            restore(&pristine, work.path());
            let mut image = before.clone();
            for (number, (file, at)) in pages.iter().enumerate() {
                if subset & 1 << number != 0 {
                    image[*file].1[*at..at + PAGE].copy_from_slice(&after[*file].1[*at..at + PAGE]);
                }
            }
            for (name, bytes) in &image[..2] {
                write_file(work.path().join(name), bytes);
            }
            write_file(work.path().join("progress"), &progress);
            let opened = options_with_pieces().check(check).open(work.path());
            let mut journal = opened.unwrap_or_else(|error| panic!("{check:?}, {subset:b}: {error}"));
            let next = journal.next_sequence();
            assert!((60..=400).contains(&next), "{subset:b}: {next}");
            journal.append_events(next..next + 300);
            drop(journal);
            assert_eq!(read_whole(work.path()), events(0..next + 300), "{check:?}, {subset:b}");
            outcomes.insert(next);
        }
    }
    assert!(outcomes.contains(&60) && outcomes.contains(&400) && outcomes.len() >= 4, "{outcomes:?}");
}

#[test]
fn a_failed_write_of_a_piece_fails_its_batch() {
    for step in ["piece.write.before", "piece.write.half", "piece.write.after"] {
        for passes in [0, 1, 5] {
            let scratch = scratch_on_disk();
            let mut journal = options_with_pieces().opened(&scratch);
            journal.append_events(0..300);
            faults::fail(&scratch, step, passes, EIO);
            let mut written = 300;
            let error = loop {
                match append(&mut journal, written..written + 300) {
                    Ok(()) => written += 300,
                    Err(error) => break error,
                }
            };
            assert!(
                matches!(&error, Error::Io { action: "write", source, .. }
                    if source.raw_os_error() == Some(EIO)),
                "{step}: {error}"
            );
            assert_eq!(journal.durable(), written);
            faults::mend(&scratch);
            assert!(matches!(journal.append(b"more", true), Err(Error::Failed(_))), "{step}");
            drop(journal);
            let mut journal =
                options_with_pieces().open(&scratch).unwrap_or_else(|error| panic!("{step}: {error}"));
            let next = journal.next_sequence();
            assert!((written..=written + 300).contains(&next), "{step}: {next} of {written}");
            journal.append_events(next..next + 400);
            drop(journal);
            assert_eq!(read_whole(&scratch), events(0..next + 400), "{step}");
        }
    }
}

/// The reader uses the page cache while the writer uses direct I/O.
#[test]
fn a_journal_can_be_read_while_it_is_written() {
    static IS_WRITTEN: AtomicBool = AtomicBool::new(false);
    let scratch = scratch_on_disk();
    let open = || -> Journal {
        let options = Options::new().segment_size(1 << 20).frame_size(20_000).piece_size(40_000);
        options.retention(Retention::Size(8 << 20)).opened(&scratch)
    };
    let mut journal = open();
    let directory = scratch.path().to_owned();
    let reads = std::thread::spawn(move || {
        let (mut reads, mut found) = (0, 0);
        while !IS_WRITTEN.load(Ordering::Relaxed) {
            let events =
                match Reader::open(&directory).and_then(|reader| reader.replay(reader.first_sequence())) {
                    Ok(replay) => replay,
                    // Retention has removed the event in the meantime.
                    Err(Error::Gone { .. } | Error::Io { .. }) => continue,
                    Err(error) => panic!("never damaged: {error}"),
                };
            for next in events {
                match next {
                    Ok((sequence, bytes)) => {
                        assert_eq!(bytes, event(sequence), "never another event");
                        found = found.max(sequence);
                    }
                    Err(Error::Gone { .. }) => break,
                    Err(error) => panic!("never damaged: {error}"),
                }
            }
            reads += 1;
        }
        (reads, found)
    });
    let begun = Instant::now();
    let mut written = 0;
    while begun.elapsed() < Duration::from_millis(1500) && !reads.is_finished() {
        for batch in [3000, 10, 20_000] {
            journal.append_events(written..written + batch);
            written += batch;
        }
    }
    IS_WRITTEN.store(true, Ordering::Relaxed);
    let (reads, found) = reads.join().expect("never damaged");
    assert!(reads > 0 && found < written, "{reads} reads, {found} of {written}");
    drop(journal);
    let first = Reader::open(&scratch).expect("whole").first_sequence();
    assert_eq!(read_whole(&scratch), events(first..written));
}
