//! After any one bit, block or file has changed or is gone, a journal has all its events, or says so.

use std::fs;
use std::path::Path;
use std::time::Duration;

use disruptor_journal::tools::{Patch, Salvage, Truncation};
use disruptor_journal::{Check, Error, Follow, Journal, Reader, Sequence};

use crate::common::{append, copy, crash, events, read, scratch, segments, small};

const BLOCK_BYTES: usize = 4_096;
const BATCH_EVENTS: Sequence = 7;
const ROUND_EVENTS: Sequence = 20 * BATCH_EVENTS;
const ROUNDS: Sequence = 3;
const END: Sequence = ROUNDS * ROUND_EVENTS;

/// Writes several segments, with closing and opening marks between the events.
fn write_journal(directory: &Path, crashes: bool) {
    for round in 0..ROUNDS {
        let mut journal = small().open(directory).expect("opened");
        for first in (round * ROUND_EVENTS..(round + 1) * ROUND_EVENTS).step_by(BATCH_EVENTS as usize) {
            append(&mut journal, first..first + BATCH_EVENTS).expect("written");
        }
        if crashes && round == ROUNDS - 1 {
            crash(journal, directory);
        }
    }
}

/// Changes a copy of the journal, and requires that it doesn't open with an earlier end.
fn check_noticed(original: &Path, what: &str, change: impl FnOnce(&Path)) {
    let changed = scratch();
    copy(original, changed.path());
    change(changed.path());
    for check in [Check::Tail, Check::All] {
        match Reader::open_checked(changed.path(), check) {
            Ok(reader) => {
                assert_eq!(reader.first_sequence()..reader.next_sequence(), 0..END, "{what}, {check:?}")
            }
            Err(error) => assert!(matches!(error, Error::Damaged(_)), "{what}: {error}"),
        }
    }
    match small().check(Check::Tail).open_suspended(changed.path()) {
        Ok(journal) => assert_eq!(journal.next_sequence(), END, "{what}"),
        Err(error) => assert!(matches!(error, Error::Damaged(_)), "{what}: {error}"),
    }
}

#[test]
fn no_changed_frame_block_or_file_shortens_a_journal_silently() {
    for crashes in [false, true] {
        let original = scratch();
        write_journal(original.path(), crashes);
        for entry in fs::read_dir(original.path()).expect("listed") {
            let name = entry.expect("an entry").file_name();
            let bytes = fs::read(original.path().join(&name)).expect("readable");
            let check = |what: String, bytes: Vec<u8>| {
                let write = |directory: &Path| fs::write(directory.join(&name), bytes).expect("written");
                check_noticed(original.path(), &format!("{what} of {}", name.display()), write);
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
                let remove = |directory: &Path| fs::remove_file(directory.join(&name)).expect("removed");
                check_noticed(original.path(), &format!("no {}", name.display()), remove);
            }
        }
    }
}

#[test]
fn a_damaged_first_frame_is_noticed_when_earlier_segments_are_gone() {
    let directory = scratch();
    // This fills several segments after the damaged one.
    let end = 4 * END;
    let mut journal = small().open(directory.path()).expect("opened");
    for first in (0..end).step_by(BATCH_EVENTS as usize) {
        append(&mut journal, first..first + BATCH_EVENTS).expect("written");
    }
    drop(journal);
    let segments = segments(directory.path());
    fs::remove_file(&segments[0]).expect("removed");
    fs::remove_file(directory.path().join("progress")).expect("removed");
    assert!(Reader::open_checked(directory.path(), Check::All).expect("intact").first_sequence() > 0);

    let mut bytes = fs::read(&segments[1]).expect("readable");
    bytes[BLOCK_BYTES + 40] ^= 1;
    fs::write(&segments[1], bytes).expect("written");
    for check in [Check::Tail, Check::All] {
        let result = Reader::open_checked(directory.path(), check);
        assert!(matches!(result, Err(Error::Damaged(_))), "{check:?}");
    }

    let cut = Truncation::plan(directory.path(), None).and_then(Truncation::apply).expect("truncated");
    assert!(cut.kept.contains(&segments[1].with_extension("segment.cut")), "{cut:?}");
    assert_eq!(small().check(Check::All).open(directory.path()).expect("opened").next_sequence(), end);
}

#[test]
fn a_damaged_opening_mark_is_noticed_without_the_progress_file() {
    let original = scratch();
    write_journal(original.path(), false);
    fs::remove_file(original.path().join("progress")).expect("removed");
    let mut marks = 0;
    for path in segments(original.path()) {
        let bytes = fs::read(&path).expect("readable");
        let is_opening = |at: &usize| bytes[*at..].starts_with(b"DPJf") && bytes[at + 10] == 2;
        for at in (0..bytes.len()).step_by(8).filter(is_opening) {
            let mut zeroed = bytes.clone();
            zeroed[at..at + 56].fill(0);
            let name = path.file_name().expect("a name");
            let write = |directory: &Path| fs::write(directory.join(name), zeroed).expect("written");
            check_noticed(original.path(), &format!("the mark at {at} of {}", name.display()), write);
            marks += 1;
        }
    }
    assert_eq!(marks, ROUNDS);
}

#[test]
fn missing_segments_are_named_and_a_truncation_accepts_their_loss() {
    let directory = scratch();
    write_journal(directory.path(), false);
    let all = segments(directory.path());
    all[1..].iter().for_each(|path| fs::remove_file(path).expect("removed"));
    let error = small().open(directory.path()).expect_err("events are missing").to_string();
    assert!(error.contains(&format!("no file {}", all[1].display())), "{error}");
    assert!(error.contains(&format!("the events below {END} were durable")), "{error}");

    let truncation = Truncation::plan(directory.path(), None).expect("planned");
    let end = truncation.end();
    truncation.apply().expect("truncated");
    assert_eq!(small().open(directory.path()).expect("opened").next_sequence(), end);
    assert_eq!(read(directory.path()).expect("whole"), events(0..end));

    segments(directory.path()).iter().for_each(|path| fs::remove_file(path).expect("removed"));
    assert!(matches!(small().open(directory.path()), Err(Error::Damaged(_))));
    fs::remove_file(directory.path().join("progress")).expect("removed");
    assert_eq!(small().open(directory.path()).expect("a new journal").next_sequence(), 0);
}

#[test]
fn a_follower_notices_that_its_journal_was_removed_or_replaced() {
    for keeps_directory in [false, true] {
        let parent = scratch();
        let directory = parent.path().join("orders");
        let write =
            |count| append(&mut Journal::open(&directory).expect("opened"), 0..count).expect("written");
        write(3);
        let mut follow = Follow::open(&directory, 3).expect("opened");
        assert!(!follow.wait(Duration::ZERO).expect("it exists"));
        if keeps_directory {
            for entry in fs::read_dir(&directory).expect("listed") {
                fs::remove_file(entry.expect("an entry").path()).expect("removed");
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
    write_journal(original.path(), false);
    let mut patches = 0;
    for path in segments(original.path()) {
        let bytes = fs::read(&path).expect("readable");
        let mut changes = vec![None, Some(Vec::new()), Some(bytes[..bytes.len() / 2 + 1].to_vec())];
        for start in (0..bytes.len()).step_by(BLOCK_BYTES) {
            let mut overwritten = bytes.clone();
            overwritten[start..start + BLOCK_BYTES].fill(0xa5);
            changes.push(Some(overwritten));
        }
        for (number, change) in changes.into_iter().enumerate() {
            let (changed, what) = (scratch(), format!("change {number} of {}", path.display()));
            copy(original.path(), changed.path());
            let file = changed.path().join(path.file_name().expect("a name"));
            change.map_or_else(|| fs::remove_file(&file), |bytes| fs::write(&file, bytes)).expect("changed");
            patches += patch(changed.path(), original.path());
            let mut journal = small().open(changed.path()).expect(&what);
            append(&mut journal, END..END + 1).expect(&what);
            drop(journal);
            assert_eq!(read(changed.path()).expect(&what), events(0..END + 1), "{what}");
        }
    }
    assert!(patches > 10, "{patches}");
}

#[test]
fn a_missing_oldest_segment_is_named_while_the_journal_is_open_and_afterwards() {
    let directory = scratch();
    write_journal(directory.path(), false);
    let journal = small().open(directory.path()).expect("opened");
    let oldest = segments(directory.path()).remove(0);
    fs::remove_file(&oldest).expect("removed");
    assert_eq!(journal.tail().follow(0).expect_err("it is missing").damaged_file(), Some(&*oldest));
    drop(journal);
    let error = small().check(Check::Tail).open(directory.path()).expect_err("it is missing");
    assert_eq!(error.damaged_file(), Some(&*oldest));

    Truncation::plan(directory.path(), None).expect("planned").apply().expect("the loss is accepted");
    assert_eq!(small().open(directory.path()).expect("opened").next_sequence(), END);
}
