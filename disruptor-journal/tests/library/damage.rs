//! After any one bit, block or file has changed or is gone, a journal has all its events, or says so.

use std::fs;
use std::path::Path;
use std::time::Duration;

use disruptor_journal::tools::{Patch, Salvage, Truncation};
use disruptor_journal::{Check, Error, Follow, Journal, Reader, Sequence};
use testkit::{read_file, remove_file, write_file};

use crate::common::{
    Appending, Opening, append, copy, crash, events, read, read_whole, scratch, segments, small,
};

const BLOCK_BYTES: usize = 4_096;
const BATCH_EVENTS: Sequence = 7;
const ROUND_EVENTS: Sequence = 20 * BATCH_EVENTS;
const ROUNDS: Sequence = 3;
const END: Sequence = ROUNDS * ROUND_EVENTS;

/// Writes several segments, with closing and opening marks between the events.
fn write_journal(directory: &Path, crashes: bool) {
    for round in 0..ROUNDS {
        let mut journal = small().opened(directory);
        for first in (round * ROUND_EVENTS..(round + 1) * ROUND_EVENTS).step_by(BATCH_EVENTS as usize) {
            journal.append_events(first..first + BATCH_EVENTS);
        }
        if crashes && round == ROUNDS - 1 {
            crash(journal, directory);
        }
    }
}

/// Changes a copy of the journal, and requires that it doesn't open with an earlier end.
fn check_noticed(original: &Path, what: &str, change: impl FnOnce(&Path)) {
    let changed = scratch();
    copy(original, &changed);
    change(&changed);
    for check in [Check::Tail, Check::All] {
        match Reader::open_checked(&changed, check) {
            Ok(reader) => {
                assert_eq!(reader.first_sequence()..reader.next_sequence(), 0..END, "{what}, {check:?}")
            }
            Err(error) => assert!(matches!(error, Error::Damaged(_)), "{what}: {error}"),
        }
    }
    match small().check(Check::Tail).open_suspended(&changed) {
        Ok(journal) => assert_eq!(journal.next_sequence(), END, "{what}"),
        Err(error) => assert!(matches!(error, Error::Damaged(_)), "{what}: {error}"),
    }
}

#[test]
fn no_changed_frame_block_or_file_shortens_a_journal_silently() {
    for crashes in [false, true] {
        let original = scratch();
        write_journal(&original, crashes);
        for entry in fs::read_dir(&original).expect("listed") {
            let name = entry.expect("an entry").file_name();
            let bytes = read_file(original.join(&name));
            let check = |what: String, bytes: Vec<u8>| {
                let write = |directory: &Path| write_file(directory.join(&name), bytes);
                check_noticed(&original, &format!("{what} of {}", name.display()), write);
            };
            let frames = (0..bytes.len()).step_by(8).filter(|at| bytes[*at..].starts_with(b"DPJf"));
            for at in frames {
                let mut flipped = bytes.clone();
                flipped[at + 40] ^= 1;
                check(format!("a bit in the frame at {at}"), flipped);
            }
            for start in (0..bytes.len()).step_by(BLOCK_BYTES) {
                for filling in [0, 0xa5] {
                    let mut overwritten = bytes.clone();
                    overwritten[start..bytes.len().min(start + BLOCK_BYTES)].fill(filling);
                    check(format!("{filling} in the block at {start}"), overwritten);
                }
            }
            if name != "lock" {
                let remove = |directory: &Path| remove_file(directory.join(&name));
                check_noticed(&original, &format!("no {}", name.display()), remove);
            }
        }
    }
}

#[test]
fn a_damaged_first_frame_is_noticed_when_earlier_segments_are_gone() {
    let directory = scratch();
    // This fills several segments after the damaged one.
    let end = 4 * END;
    let mut journal = small().opened(&directory);
    for first in (0..end).step_by(BATCH_EVENTS as usize) {
        journal.append_events(first..first + BATCH_EVENTS);
    }
    drop(journal);
    let segments = segments(&directory);
    remove_file(&segments[0]);
    remove_file(directory.join("progress"));
    assert!(Reader::open_checked(&directory, Check::All).expect("intact").first_sequence() > 0);

    let mut bytes = read_file(&segments[1]);
    bytes[BLOCK_BYTES + 40] ^= 1;
    write_file(&segments[1], bytes);
    for check in [Check::Tail, Check::All] {
        let result = Reader::open_checked(&directory, check);
        assert!(matches!(result, Err(Error::Damaged(_))), "{check:?}");
    }

    let cut = Truncation::plan(&directory, None).and_then(Truncation::apply).expect("truncated");
    assert!(cut.kept.contains(&segments[1].with_extension("segment.cut")), "{cut:?}");
    assert_eq!(small().check(Check::All).opened(&directory).next_sequence(), end);
}

#[test]
fn a_damaged_opening_mark_is_noticed_without_the_progress_file() {
    let original = scratch();
    write_journal(&original, false);
    remove_file(original.join("progress"));
    let mut marks = 0;
    for path in segments(&original) {
        let bytes = read_file(&path);
        let is_opening = |at: &usize| bytes[*at..].starts_with(b"DPJf") && bytes[at + 10] == 2;
        for at in (0..bytes.len()).step_by(8).filter(is_opening) {
            let mut zeroed = bytes.clone();
            zeroed[at..at + 56].fill(0);
            let name = path.file_name().expect("a name");
            let write = |directory: &Path| write_file(directory.join(name), zeroed);
            check_noticed(&original, &format!("the mark at {at} of {}", name.display()), write);
            marks += 1;
        }
    }
    assert_eq!(marks, ROUNDS);
}

#[test]
fn missing_segments_are_named_and_a_truncation_accepts_their_loss() {
    let directory = scratch();
    write_journal(&directory, false);
    let all = segments(&directory);
    all[1..].iter().for_each(|path| remove_file(path));
    let error = small().open(&directory).expect_err("events are missing").to_string();
    assert!(error.contains(&format!("no file {}", all[1].display())), "{error}");
    assert!(error.contains(&format!("the events below {END} were durable")), "{error}");

    let truncation = Truncation::plan(&directory, None).expect("planned");
    let end = truncation.end();
    truncation.apply().expect("truncated");
    assert_eq!(small().opened(&directory).next_sequence(), end);
    assert_eq!(read_whole(&directory), events(0..end));

    segments(&directory).iter().for_each(|path| remove_file(path));
    assert!(matches!(small().open(&directory), Err(Error::Damaged(_))));
    remove_file(directory.join("progress"));
    assert_eq!(small().open(&directory).expect("a new journal").next_sequence(), 0);
}

#[test]
fn a_follower_notices_that_its_journal_was_removed_or_replaced() {
    for keeps_directory in [false, true] {
        let parent = scratch();
        let directory = parent.join("orders");
        let write =
            |count| append(&mut Journal::open(&directory).expect("opened"), 0..count).expect("written");
        write(3);
        let mut follow = Follow::open(&directory, 3).expect("opened");
        assert!(!follow.wait(Duration::ZERO).expect("it exists"));
        if keeps_directory {
            for entry in fs::read_dir(&directory).expect("listed") {
                remove_file(entry.expect("an entry").path());
            }
        } else {
            fs::remove_dir_all(&directory).expect("removed");
        }
        write(10);
        let waited = follow.wait(testkit::LONG).expect_err("it is another journal").to_string();
        assert!(waited.contains("removed or replaced"), "{waited}");
        assert!(follow.next_event().is_err());
    }
}

/// Fills each gap from the original. Returns how many there were.
fn patch(directory: &Path, original: &Path) -> usize {
    for patches in 0..10 {
        let near = match Reader::open(directory) {
            Ok(_) => return patches,
            Err(error) => error.damaged_file().expect("it is damage").to_owned(),
        };
        let salvage = Salvage::open(directory).expect("opened");
        let gap = salvage.find_gap(&near).expect("searched").expect("there is a gap");
        let (lost, mut stored) = (gap.events(), Vec::new());
        let take = |event: &[u8]| {
            stored.push(event.to_vec());
            true
        };
        Salvage::open(original).expect("opened").read(lost.start, take).expect("read");
        let mut patch = Patch::begin(salvage, gap).expect("begun");
        for page in stored[..(lost.end - lost.start) as usize].chunks(5) {
            patch.append(&page.iter().map(Vec::as_slice).collect::<Vec<_>>()).expect("appended");
        }
        patch.finish().expect("finished");
    }
    panic!("the gaps don't end");
}

#[test]
fn any_damaged_block_or_segment_is_patched_from_another_copy() {
    let original = scratch();
    write_journal(&original, false);
    let mut patches = 0;
    for path in segments(&original) {
        let bytes = read_file(&path);
        let mut changes = vec![None, Some(Vec::new()), Some(bytes[..bytes.len() / 2 + 1].to_vec())];
        for start in (0..bytes.len()).step_by(BLOCK_BYTES) {
            let mut overwritten = bytes.clone();
            overwritten[start..start + BLOCK_BYTES].fill(0xa5);
            changes.push(Some(overwritten));
        }
        for (number, change) in changes.into_iter().enumerate() {
            let (changed, what) = (scratch(), format!("change {number} of {}", path.display()));
            copy(&original, &changed);
            let file = changed.join(path.file_name().expect("a name"));
            change.map_or_else(|| fs::remove_file(&file), |bytes| fs::write(&file, bytes)).expect("changed");
            patches += patch(&changed, &original);
            let mut journal = small().open(&changed).expect(&what);
            append(&mut journal, END..END + 1).expect(&what);
            drop(journal);
            assert_eq!(read(&changed).expect(&what), events(0..END + 1), "{what}");
        }
    }
    assert!(patches > 10, "{patches}");
}

#[test]
fn a_missing_oldest_segment_is_named_while_the_journal_is_open_and_afterwards() {
    let directory = scratch();
    write_journal(&directory, false);
    let journal = small().opened(&directory);
    let oldest = segments(&directory).remove(0);
    remove_file(&oldest);
    assert_eq!(journal.tail().follow(0).expect_err("it is missing").damaged_file(), Some(&*oldest));
    drop(journal);
    let error = small().check(Check::Tail).open(&directory).expect_err("it is missing");
    assert_eq!(error.damaged_file(), Some(&*oldest));

    Truncation::plan(&directory, None).expect("planned").apply().expect("the loss is accepted");
    assert_eq!(small().opened(&directory).next_sequence(), END);
}
