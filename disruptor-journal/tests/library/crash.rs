//! Tests recovery from truncated files, pages that were never written, and flipped bits.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::common::{
    self, Appending, Opening, SMALL, copy, events, forget_progress, read, read_whole, restore, segments,
    small,
};
use disruptor_journal::{Check, Error, Reader, Sequence, tools};
use testkit::{read_file, write_file};

/// Creates a journal without its closing mark, as after a crash. Returns its segment and the offsets of its
/// frames.
fn write_and_crash(directory: &Path, batches: &[Sequence]) -> (Vec<u8>, Vec<u64>) {
    let mut journal = small().opened(directory);
    let mut written = 0;
    for batch in batches {
        journal.append_events(written..written + batch);
        written += batch;
    }
    let bytes = read_file(&segments(directory)[0]);
    drop(journal);
    let segment = segments(directory)[0].clone();
    write_file(&segment, &bytes);
    forget_progress(directory);
    let mut frames = Vec::new();
    tools::inspect(directory, |_, offset, _| frames.push(offset)).expect("whole");
    (bytes, frames)
}

/// Opens a crashed journal, and returns its events or the damage. Checks that a reader gets the same result.
fn recover_events(directory: &Path) -> Result<Vec<Vec<u8>>, Error> {
    match small().open(directory) {
        Ok(journal) => {
            drop(journal);
            let events = read_whole(directory);
            let again = small().open(directory).expect("opened once more");
            assert_eq!(again.torn(), None, "what was cut off is gone");
            Ok(events)
        }
        Err(error) => {
            let reader = read(directory).expect_err("a reader agrees");
            assert_eq!(reader.to_string(), error.to_string());
            Err(error)
        }
    }
}

#[test]
fn a_journal_cut_at_any_byte_of_its_last_frames_keeps_durable_events() {
    let scratch = common::scratch();
    let (bytes, frames) = write_and_crash(&scratch, &[3, 5, 4]);
    let pristine = common::scratch();
    copy(&scratch, &pristine);
    // The first frame is the opening mark. It is followed by one frame per batch.
    assert_eq!(frames.len(), 4);
    let ends = [frames[2], frames[3], bytes.iter().rposition(|byte| *byte != 0).expect("events") as u64 + 1];
    for cut in frames[2]..=ends[2] {
        let mut torn = bytes.clone();
        torn[cut as usize..].fill(0);
        write_file(&segments(&scratch)[0], torn);
        let found = recover_events(&scratch).expect("a torn tail is cut off");
        let whole = if cut >= ends[2] {
            12
        } else if cut >= ends[1] {
            8
        } else {
            3
        };
        // The last bytes of a frame may be zeroes anyway. Losing only those bytes leaves the frame intact.
        assert!(
            found == events(0..whole)
                || (found == events(0..8) || found == events(0..12)) && cut + 8 > ends[1],
            "{cut}"
        );
        restore(&pristine, &scratch);
    }
}

/// A crash can't shorten a segment, so this isn't an incomplete write.
#[test]
fn a_shortened_segment_is_reported_as_damage() {
    let scratch = common::scratch();
    let (bytes, _) = write_and_crash(&scratch, &[3, 5]);
    for length in [0, 1, 4095, 4096, SMALL as usize - 1] {
        write_file(&segments(&scratch)[0], &bytes[..length]);
        let refused = small().open(&scratch).expect_err("shortened").to_string();
        assert!(refused.contains(&format!("a file of {length} bytes")), "{refused}");
    }
}

/// A batch has several frames on several pages, and any subset of these pages may survive a crash. The other
/// pages contain zeroes or old bytes.
#[test]
fn a_journal_opens_with_any_subset_of_unsynced_pages() {
    const PAGE: usize = 4096;
    let mut outcomes = BTreeSet::new();
    for frame_size in [600, 3000, 100_000] {
        let scratch = common::scratch();
        let mut journal = small().frame_size(frame_size).opened(&scratch);
        journal.append_events(0..20);
        let before = read_file(&segments(&scratch)[0]);
        let progress = read_file(scratch.join("progress"));
        journal.append_events(20..190);
        let after = read_file(&segments(&scratch)[0]);
        drop(journal);
        let pages: Vec<_> = (0..before.len())
            .step_by(PAGE)
            .filter(|at| before[*at..at + PAGE] != after[*at..at + PAGE])
            .collect();
        assert!((2..=3).contains(&pages.len()), "{pages:?}");
        for subset in 0..1_u32 << pages.len() {
            let mut image = before.clone();
            for (number, at) in pages.iter().enumerate() {
                if subset & 1 << number != 0 {
                    image[*at..at + PAGE].copy_from_slice(&after[*at..at + PAGE]);
                }
            }
            write_file(&segments(&scratch)[0], image);
            write_file(scratch.join("progress"), &progress);
            let found = recover_events(&scratch).expect("what is torn was never durable");
            // The reader finds the durable events, followed only by complete frames, without a gap.
            assert!(found.len() >= 20 && found[..] == events(0..found.len() as Sequence), "{subset}");
            assert!(subset + 1 < 1 << pages.len() || found.len() == 190);
            outcomes.insert(found.len());
        }
    }
    assert!(outcomes.contains(&20) && outcomes.contains(&190) && outcomes.len() > 2, "{outcomes:?}");
}

#[test]
fn every_flipped_byte_of_a_closed_journal_is_detected() {
    let scratch = common::scratch();
    let mut journal = small().opened(&scratch);
    journal.append_events(0..4);
    journal.close().expect("closed");
    let mut journal = small().opened(&scratch);
    journal.append_events(4..6);
    journal.close().expect("closed");
    let segment = segments(&scratch)[0].clone();
    let bytes = read_file(&segment);
    let mut frames = Vec::new();
    tools::inspect(&scratch, |_, offset, frame| frames.push((offset, frame.kind))).expect("whole");
    assert_eq!(frames.len(), 6);
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("frames") + 56;
    let closed = frames[5].0 as usize;
    for at in 0..used {
        let mut flipped = bytes.clone();
        flipped[at] ^= 0x10;
        write_file(&segment, &flipped);
        let found = Reader::open(&scratch);
        match found {
            Err(Error::Damaged(damage)) => {
                let frame = frames.iter().rev().find(|(offset, _)| *offset as usize <= at);
                assert_eq!(damage.offset, frame.map_or(0, |(offset, _)| *offset), "byte {at}");
                assert_eq!(damage.path, segment);
                assert!(at < closed);
            }
            // No later frame proves that the closing mark was durable. Damage in or after that mark is
            // therefore reported as a torn tail, and no event is lost.
            Ok(reader) => {
                assert!(at >= closed, "byte {at}");
                let torn = reader.torn().expect("it is told of");
                assert!(torn.bytes > 0 && reader.next_sequence() == 6, "byte {at}: {torn:?}");
                assert_eq!(read_whole(&scratch), events(0..6));
            }
            Err(other) => panic!("byte {at}: {other}"),
        }
        if at % 97 == 0 && at < closed {
            let refused = small().open(&scratch).expect_err("damaged");
            assert!(matches!(refused, Error::Damaged(_)));
            assert_eq!(read_file(&segment), flipped, "nothing was changed");
        }
    }
    write_file(&segment, bytes);
    assert_eq!(read_whole(&scratch), events(0..6));
}

#[test]
fn damage_is_located_and_can_be_cut_off() {
    let scratch = common::scratch();
    let mut journal = small().opened(&scratch);
    for batch in 0..100 {
        journal.append_events(batch * 10..(batch + 1) * 10);
    }
    journal.close().expect("closed");
    let mut places = Vec::new();
    tools::inspect(&scratch, |path, offset, frame| places.push((path.to_owned(), offset, *frame)))
        .expect("whole");
    let (path, offset, frame) = places[40].clone();
    let mut bytes = read_file(&path);
    bytes[offset as usize + 60] ^= 1;
    write_file(&path, &bytes);

    let refused = small().open(&scratch).expect_err("damaged");
    let text = refused.to_string();
    assert!(
        text.contains(&format!(
            "{} is damaged at offset {offset}: a frame whose checksum is wrong",
            path.display()
        )),
        "{text}"
    );
    assert!(
        text.contains(&format!("the frame of sequence {}", frame.first)) && text.contains("`truncate`"),
        "{text}"
    );
    assert!(matches!(tools::verify(&scratch, |_| {}), Err(Error::Damaged(_))));
    // Events before the damage can still be read.
    let (reader, damage) = Reader::open_up_to_damage(&scratch).expect("readable");
    assert_eq!((damage.expect("told").offset, reader.next_sequence()), (offset, frame.first));
    let mut dumped = Vec::new();
    let (count, _) =
        tools::dump(&scratch, Some(5), None, tools::Format::JsonLines, &mut dumped).expect("dumped");
    assert_eq!(count as Sequence, frame.first - 5);

    let plan = tools::Truncation::plan(&scratch, None).expect("planned");
    assert_eq!((plan.end(), plan.events(), plan.place()), (frame.first, 0, (path.as_path(), offset)));
    assert!(matches!(small().open(&scratch), Err(Error::Locked { .. })), "it is locked meanwhile");
    let cut = plan.apply().expect("cut off");
    assert!(cut.kept.len() >= 2 && cut.kept.iter().all(|kept| kept.exists()), "{cut:?}");
    let mut journal = small().open(&scratch).expect("whole again");
    assert_eq!((journal.next_sequence(), journal.torn()), (frame.first, None));
    journal.append_events(frame.first..frame.first + 5);
    drop(journal);
    assert_eq!(read_whole(&scratch), events(0..frame.first + 5));
    // The journal is cut at the last frame boundary at or before this sequence.
    let plan = tools::Truncation::plan(&scratch, Some(57)).expect("planned");
    assert_eq!(plan.end(), 50);
    plan.apply().expect("cut off");
    assert_eq!(read_whole(&scratch), events(0..50));
    assert!(matches!(tools::Truncation::plan(&scratch, Some(51)), Err(Error::Beyond { next: 50, .. })));
}

/// The files in `format-1` were written by the first release, in a process that exited without closing the
/// journal.
#[test]
fn a_journal_of_the_first_release_opens_with_all_its_events() {
    const EVENTS: Sequence = 483;
    let first_release = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/format-1");
    for check in [Check::All, Check::Tail] {
        let scratch = common::scratch();
        copy(&first_release, &scratch);
        assert_eq!(read_whole(&scratch), events(0..EVENTS));
        let mut journal = small().check(check).opened(&scratch);
        assert_eq!((journal.next_sequence(), journal.torn()), (EVENTS, None), "{check:?}");
        let snapshot = journal.snapshots().expect("open").latest().expect("whole").expect("there is one");
        assert_eq!((snapshot.sequence, &snapshot.state[..]), (317, &b"state"[..]));
        journal.append_events(EVENTS..EVENTS + 300);
        drop(journal);
        assert_eq!(read_whole(&scratch), events(0..EVENTS + 300), "{check:?}");
    }
}

#[test]
fn opening_removes_unfinished_files_and_no_foreign_ones() {
    let scratch = common::scratch();
    let write = |name: &str| write_file(scratch.join(name), name);
    let ours = ["next.unfinished", "00000000000000000007.snapshot.unfinished"];
    let others = ["report.unfinished", "7.snapshot.unfinished", "next.unfinished.unfinished", "notes"];
    for opening in 0..2 {
        ours.iter().chain(&others).for_each(|name| write(name));
        small().opened(&scratch).close().expect("closed");
        for name in others {
            assert_eq!(fs::read_to_string(scratch.join(name)).expect("there"), name, "{opening}");
        }
        assert!(ours.iter().all(|name| !scratch.join(name).exists()), "{opening}");
    }
}

/// When a writer truncates an incomplete batch, it must also remove the batch's intact frames. Otherwise they
/// could reappear after a later write.
#[test]
fn events_that_were_cut_off_do_not_come_back() {
    let scratch = common::scratch();
    let mut journal = small().frame_size(300).opened(&scratch);
    journal.append_events(0..5);
    let end = read_file(&segments(&scratch)[0]).iter().rposition(|byte| *byte != 0).expect("frames") + 1;
    let end = end.next_multiple_of(8);
    journal.append_events(5..60);
    let mut bytes = read_file(&segments(&scratch)[0]);
    drop(journal);
    // The first frame of the second batch is damaged, the others are complete.
    bytes[end + 8] ^= 0xff;
    write_file(&segments(&scratch)[0], &bytes);
    forget_progress(&scratch);
    for round in 0..3 {
        let mut journal = small().frame_size(300).opened(&scratch);
        assert_eq!(journal.torn().is_some(), round == 0);
        assert_eq!(journal.next_sequence(), 5 + round);
        journal.append_events(5 + round..6 + round);
        drop(journal);
        assert_eq!(read_whole(&scratch), events(0..6 + round));
    }
}

/// A crash loses the zeroes that normally follow the last write. The last frame is then directly followed by
/// an intact frame from an earlier, incomplete batch. Recovery recognises that frame as stale by its older
/// epoch.
#[test]
fn a_frame_of_an_older_epoch_is_ignored() {
    let scratch = common::scratch();
    let mut journal = small().frame_size(300).opened(&scratch);
    journal.append_events(0..5);
    journal.append_events(5..60);
    let segment = segments(&scratch)[0].clone();
    let mut bytes = read_file(&segment);
    let mut frames = Vec::new();
    tools::inspect(&scratch, |_, offset, frame| frames.push((offset as usize, *frame))).expect("whole");
    drop(journal);
    let (lost, next) = (frames[2], frames[3]);
    assert_eq!((lost.1.first, next.1.first), (5, lost.1.end()));
    bytes[lost.0 + 60] ^= 0xff;
    write_file(&segment, &bytes);
    forget_progress(&scratch);

    // Write a mark and a frame that end at the same offset as the lost frame, with the same number of events.
    let mut journal = small().opened(&scratch);
    let body = lost.1.size() as usize - 3 * 56;
    for event in 1..=lost.1.count as usize {
        let is_last = event == lost.1.count as usize;
        let length = if is_last { body + 56 - 4 * event } else { 0 };
        journal.append(&vec![1; length], is_last).expect("appended");
    }
    let mut image = read_file(&segment);
    drop(journal);
    image[next.0..].copy_from_slice(&bytes[next.0..]);
    write_file(&segment, &image);
    let reader = Reader::open(&scratch).expect("readable");
    assert_eq!(reader.next_sequence(), lost.1.end());
    assert_eq!(
        reader.torn().map(|torn| torn.offset as usize),
        Some(next.0),
        "it ends where the old frame begins"
    );
    assert_eq!(small().opened(&scratch).next_sequence(), lost.1.end());
}
