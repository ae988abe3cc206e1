//! A journal and its readers stay in the directory in which they were opened, even if its path later leads
//! elsewhere.

mod common;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use common::{Appending, Opening, events, read_whole, segments, small};
use disruptor_journal::{Follow, Reader, Retention, tools};
use testkit::{remove_file, until};

/// Opens a journal at the path `given`, calls `moves` to make that path resolve elsewhere, and then uses all
/// open handles. `now` is the journal's directory after the move.
fn check_journal_stays(given: &Path, moves: impl FnOnce(), now: &Path) {
    let options = || small().retention(Retention::Snapshot).snapshots_kept(1);
    let mut journal = options().opened(given);
    journal.append_events(0..1000);
    let snapshots = journal.snapshots().expect("open");
    let reader = Reader::open(given).expect("readable");
    let mut replay = reader.replay(0).expect("there");
    let mut follow = Follow::open(given, 0).expect("readable");
    let mut own = journal.tail().follow(0).expect("readable");
    moves();
    // Another journal is now at the old path.
    let other = given.exists().then(|| {
        let mut journal = options().open(given).expect("another journal");
        journal.append_events(7..9);
        journal.close().expect("closed");
        common::read(given).expect("whole")
    });

    for sequence in 0..1000 {
        let expected = common::event(sequence);
        assert_eq!(replay.next_event().expect("whole").expect("there").bytes, expected);
    }
    journal.append_events(1000..2000);
    for follow in [&mut follow, &mut own] {
        for sequence in 0..2000 {
            assert!(follow.wait(Duration::from_secs(60)).expect("watched"));
            let event = follow.next_event().expect("whole").expect("durable");
            assert_eq!((event.sequence, event.bytes), (sequence, &common::event(sequence)[..]));
        }
    }
    drop((replay, follow, own));
    snapshots.save(1900, b"state").expect("saved");
    assert_eq!(reader.snapshots().latest().expect("whole").expect("saved").sequence, 1900);
    until("old segments go", || segments(now).len() <= 3);
    journal.append_events(2000..3000);
    journal.close().expect("closed");

    let first = Reader::open(now).expect("readable").first_sequence();
    assert!((1..=1900).contains(&first), "{first}");
    assert_eq!(read_whole(now), events(first..3000));
    if let Some(other) = other {
        assert_eq!(read_whole(given), other, "nothing of it was touched");
        assert_eq!(tools::verify(given, |_| {}).expect("whole").snapshots, 0);
    }
}

#[test]
fn a_journal_keeps_its_directory_when_the_working_directory_changes() {
    let (scratch, elsewhere) = (common::scratch(), common::scratch());
    std::env::set_current_dir(&scratch).expect("it exists");
    let moves = || std::env::set_current_dir(elsewhere.path()).expect("it exists");
    fs::create_dir(elsewhere.path().join("day")).expect("made");
    check_journal_stays(Path::new("day"), moves, &scratch.join("day"));
}

#[test]
fn a_journal_keeps_its_directory_when_a_symbolic_link_changes() {
    let scratch = common::scratch();
    let at = |name: &str| scratch.join(name);
    symlink(at("first"), at("link")).expect("made");
    fs::create_dir_all(at("first")).expect("made");
    fs::create_dir_all(at("second/day")).expect("made");
    let moves = || {
        remove_file(at("link"));
        symlink(at("second"), at("link")).expect("made");
    };
    check_journal_stays(&at("link/day"), moves, &at("first/day"));
}

#[test]
fn a_journal_keeps_its_directory_when_that_is_renamed() {
    let scratch = common::scratch();
    let at = |name: &str| scratch.join(name);
    let moves = || {
        fs::rename(at("day"), at("yesterday")).expect("renamed");
        fs::create_dir(at("day")).expect("made");
    };
    check_journal_stays(&at("day"), moves, &at("yesterday"));
    let scratch = common::scratch();
    let at = |name: &str| scratch.join(name);
    check_journal_stays(
        &at("day"),
        || fs::rename(at("day"), at("yesterday")).expect("renamed"),
        &at("yesterday"),
    );
}
