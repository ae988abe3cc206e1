//! Tests writing to segments that the background thread is still zeroing, and running out of disk space
//! during zeroing.

mod common;

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use common::large::{ENOSPC, SIZE, append, event, options, read};
use common::{Opening, segments};
use disruptor_journal::{Error, SyncPolicy, faults};
use testkit::read_file;

#[test]
fn filling_a_segment_does_not_overwrite_events() {
    for sync in [SyncPolicy::Batch, SyncPolicy::Interval(Duration::from_millis(1)), SyncPolicy::None] {
        for batch in [1, 30] {
            let scratch = common::scratch();
            let mut journal = options().sync(sync).opened(&scratch);
            for sequence in 0..300 {
                journal.append(&event(sequence), sequence % batch == batch - 1).expect("appended");
            }
            journal.close().expect("closed");
            assert_eq!(read(&scratch), 300, "{sync:?}");
            assert!(segments(&scratch).len() >= 2);
        }
    }
}

/// Turns the zeroes of a file into holes, as if the writer had exited before it finished zeroing the file.
fn make_sparse(path: &Path) {
    let bytes = read_file(path);
    let file = File::create(path).expect("emptied");
    file.set_len(bytes.len() as u64).expect("lengthened");
    for (number, block) in bytes.chunks(4096).enumerate() {
        if block.iter().any(|byte| *byte != 0) {
            file.write_all_at(block, number as u64 * 4096).expect("written");
        }
    }
}

#[test]
fn the_next_writer_fills_an_unfilled_segment() {
    let scratch = common::scratch();
    let mut journal = options().opened(&scratch);
    append(&mut journal, 170).expect("there is room");
    journal.close().expect("closed");
    let large = segments(&scratch).into_iter().find(|path| path.metadata().expect("there").len() == SIZE);
    let large = large.expect("a segment of the full size");
    make_sparse(&large);
    let room = || large.metadata().expect("there").blocks() * 512;
    let sparse = room();
    assert!(sparse < SIZE / 4, "{sparse}");

    let mut journal = options().opened(&scratch);
    assert_eq!((journal.next_sequence(), journal.torn()), (170, None));
    append(&mut journal, 171).expect("appended");
    assert!(room() > sparse + SIZE / 8, "zeroes are ahead of the writer: {sparse}, {}", room());
    append(&mut journal, 400).expect("appended");
    journal.close().expect("closed");
    assert_eq!(read(&scratch), 400);
}

#[test]
fn a_disk_that_fills_up_while_a_segment_is_filled_fails_the_write_that_needs_it() {
    // Each fault occurs while the 8 MiB or the 16 MiB segment is being zeroed, after one or two pieces. The 8
    // MiB segment starts at event 78, and the 16 MiB segment at event 161.
    for (step, passes) in
        [("zeroes.write.before", 188), ("zeroes.write.half", 188), ("zeroes.sync.before", 1)]
    {
        let scratch = common::scratch();
        faults::fail(&scratch, step, passes, ENOSPC);
        let mut journal = options().open(&scratch).expect("it has room");
        let error = append(&mut journal, 300).expect_err("there is no more");
        let acknowledged = journal.durable();
        assert!(
            matches!(&error, Error::Io { source, .. } if source.raw_os_error() == Some(ENOSPC)),
            "{error}"
        );
        assert!((78..=161 + 84).contains(&acknowledged), "{step}: {acknowledged}");
        assert!(matches!(journal.append(b"more", true), Err(Error::Failed(_))), "{step}");
        // Copies the files as a crash would leave them.
        let image = common::scratch();
        common::copy(&scratch, &image);
        assert_eq!(read(&image), acknowledged, "{step}");
        drop(journal);
        faults::mend(&scratch);
        for directory in [scratch.path(), image.path()] {
            let mut journal = options().opened(directory);
            assert_eq!(journal.next_sequence(), acknowledged, "{step}");
            append(&mut journal, 300).expect("appended");
            journal.close().expect("closed");
            assert_eq!(read(directory), 300, "{step}");
        }
    }
}

/// The disk is full while the background thread prepares a segment, but has space again before the writer
/// needs that segment.
#[test]
fn a_disk_that_has_room_again_in_time_causes_no_error() {
    let scratch = common::scratch();
    faults::fail(&scratch, "zeroes.write.before", 28, ENOSPC);
    let mut journal = options().open(&scratch).expect("it has room");
    append(&mut journal, 10).expect("there is room");
    std::thread::sleep(Duration::from_millis(20));
    faults::mend(&scratch);
    append(&mut journal, 300).expect("there is room");
    journal.close().expect("closed");
    assert_eq!(read(&scratch), 300);
}

#[test]
fn only_bulk_writes_do_without_zeroes() {
    for (event_bytes, is_bulk) in [(100_000, true), (4_000, false)] {
        let scratch = common::scratch();
        // The first two segments exist before the size of the syncs is known, and take 12 writes.
        faults::fail(&scratch, "zeroes.write.before", 12, ENOSPC);
        let mut journal = options().fallocate_in_bulk(true).opened(&scratch);
        let written = (0..300).try_for_each(|_| journal.append(&vec![7_u8; event_bytes], true).map(drop));
        assert_eq!(written.is_ok(), is_bulk, "{written:?}");
        let acknowledged = journal.durable();
        drop(journal);
        faults::mend(&scratch);
        let events = common::read(&scratch).expect("readable");
        assert_eq!(events, vec![vec![7; event_bytes]; acknowledged as usize]);
    }
}
