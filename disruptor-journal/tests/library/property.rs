//! After any sequence of writes, crashes and reopens, a journal must have the same events as an in-memory
//! model.

use std::ops::Range;

use crate::common::{self, append, crash, event, events, read_whole, small};
use disruptor_journal::{Check, Reader, Sequence, SyncPolicy, tools};
use proptest::prelude::*;
use testkit::{read_file, write_file};

/// An operation on a journal.
#[derive(Clone, Debug)]
enum Step {
    /// Appends this many events as a batch.
    Batch(u8),
    /// Appends this many events without ending the batch.
    Open(u8),
    Close,
    /// Ends the process without closing the journal.
    Crash,
    /// Loses this many bytes of the last write, as after a power failure.
    Tear(u16),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => any::<u8>().prop_map(Step::Batch),
        2 => any::<u8>().prop_map(Step::Open),
        1 => Just(Step::Close),
        2 => Just(Step::Crash),
        2 => any::<u16>().prop_map(Step::Tear),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::scaled(60), ..ProptestConfig::default() })]

    #[test]
    fn a_journal_has_the_same_events_as_a_vector(
        steps in prop::collection::vec(step(), 1..40),
        frame_size in 1..3000_usize,
        piece in 1..9000_usize,
        policy in 0..3_usize,
    ) {
        let interval = SyncPolicy::Interval(std::time::Duration::from_millis(1));
        let sync = [SyncPolicy::Batch, interval, SyncPolicy::None][policy];
        let scratch = common::scratch();
        let directory = scratch.path();
        let options = small().frame_size(frame_size).sync(sync);
        #[cfg(feature = "faults")]
        let options = options.piece_size(piece);
        #[cfg(not(feature = "faults"))]
        let _ = piece;
        let open = || options.clone().open(directory);
        let mut journal = Some(open().expect("opened"));
        // The number of written events, and the sequences of the last batch.
        let (mut written, mut last): (Sequence, Range<Sequence>) = (0, 0..0);
        // The journal may have some events of a batch that hadn't ended when the process died.
        let mut most = 0;
        for step in steps {
            let mut open_journal = match journal.take() {
                Some(journal) => journal,
                None => open().expect("opened"),
            };
            let next = open_journal.next_sequence();
            prop_assert!((written..=most.max(written)).contains(&next), "{} of {}..={}", next, written, most);
            (written, most) = (next, next);
            match step {
                Step::Batch(size) => {
                    last = written..written + Sequence::from(size);
                    append(&mut open_journal, last.clone()).expect("appended");
                    written = last.end;
                    journal = Some(open_journal);
                }
                Step::Open(size) => {
                    for sequence in written..written + Sequence::from(size) {
                        open_journal.append(&event(sequence), false).expect("appended");
                    }
                    crash(open_journal, directory);
                    most = written + Sequence::from(size);
                    last = written..written;
                }
                Step::Close => {
                    open_journal.close().expect("closed");
                    last = written..written;
                }
                Step::Crash => crash(open_journal, directory),
                Step::Tear(lost) => {
                    crash(open_journal, directory);
                    // Only bytes of the last write can be lost. That write is the last frame of the last
                    // non-empty segment.
                    let mut frames = Vec::new();
                    let keep = |path: &std::path::Path, offset, frame: &_| {
                        frames.push((path.to_owned(), offset, *frame));
                    };
                    tools::inspect(directory, keep).expect("whole");
                    let (path, offset, frame) = frames.last().expect("a mark").clone();
                    if frame.first >= last.start && frame.count > 0 {
                        let mut bytes = read_file(&path);
                        let size = frame.size() as usize;
                        let kept = size - 1 - lost as usize % size;
                        bytes[offset as usize + kept..][..size - kept].fill(0);
                        let is_torn = bytes != read_file(&path);
                        write_file(&path, bytes);
                        if is_torn {
                            common::forget_progress(directory);
                            written = frame.first;
                        }
                        last = written..written;
                    }
                }
            }
            prop_assert_eq!(read_whole(directory)[..].len() as Sequence >= last.start, true);
        }
        drop(journal);
        let found = read_whole(directory);
        prop_assert!((written..=most.max(written)).contains(&(found.len() as Sequence)));
        written = found.len() as Sequence;
        prop_assert_eq!(found, events(0..written));
        let reader = Reader::open_checked(directory, Check::Tail).expect("whole");
        prop_assert_eq!(reader.replay(0).expect("there").count() as Sequence, written);
    }
}
