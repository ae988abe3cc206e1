//! Files that a process finds under a ring's name: old ones, damaged ones, and those of other users.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, chown, symlink};
use std::path::PathBuf;
use std::thread;

use crate::common::{LIMIT, Other, folder, options, played};
use disruptor_ipc::{Elsewhere, Error, Observer, Options, Processes, Ring, Tap};
use disruptor_pipeline::{Sequence, disruptor};
use tempfile::TempDir;
use testkit::within;

disruptor! { struct Yields; event: u64; ring: 8; wait: Yielding; < read > }

#[test]
fn part() {
    if played().is_some() {
        let (mut producer, _running) =
            Yields { read: Elsewhere }.pipeline().create(options("numbers")).expect("it is free");
        (1..=3).for_each(|number| assert!(producer.publish(|event| *event = number).is_ok()));
        println!("published");
        thread::sleep(LIMIT);
    }
}

/// Returns a ring with the events 1 to 3, whose only process was killed, and its file.
fn abandoned() -> (TempDir, Options, PathBuf) {
    let folder = folder();
    let mut producer = Other::start("producer", folder.path());
    assert_eq!(producer.line(), "published");
    producer.kill();
    let (options, file) =
        (Options::new("numbers").folder(folder.path()), folder.path().join("disruptor.numbers"));
    (folder, options, file)
}

/// Resumes the ring with this pipeline, publishes the value 4, and returns the events that the stage
/// receives.
macro_rules! resume {
    ($pipeline:ident, $options:expr) => {{
        let (sends, seen) = std::sync::mpsc::channel();
        let read = move |number: &u64, _: Sequence, _: bool| sends.send(*number).expect("the test listens");
        let (mut producer, _running) =
            $pipeline { read: Elsewhere }.pipeline().create($options).expect("it resumes");
        let running = $pipeline { read }.pipeline().attach($options).expect("it attaches");
        producer.publish(|event| *event = 4).expect("it is open");
        drop(producer);
        drop(running.join().expect("no stage fails"));
        Vec::from_iter(seen)
    }};
}

#[test]
fn ring_of_version_1_goes_on_with_all_its_events() {
    within("a ring of version 1", || {
        let (_folder, options, file) = abandoned();
        let file = File::options().write(true).open(file).expect("it is left");
        file.write_all_at(&1_u32.to_ne_bytes(), 8).expect("the version is there");
        assert_eq!(resume!(Yields, &options), [1, 2, 3, 4]);
    });
}

#[test]
fn build_with_other_waits_goes_on_once_the_old_one_has_gone() {
    disruptor! { struct Blocks; event: u64; ring: 8; wait: Blocking; < read > }
    within("another build", || {
        let (_folder, options, _) = abandoned();
        assert_eq!(resume!(Blocks, &options), [1, 2, 3, 4]);
    });
}

#[test]
fn ring_whose_text_names_more_stages_than_it_has_is_not_read() {
    let (_folder, options, file) = abandoned();
    let mut bytes = fs::read(&file).expect("it is left");
    let at = bytes.windows(7).position(|text| text == b"read x1").expect("its declaration");
    bytes[at + 6] = b'9';
    fs::write(file, bytes).expect("it is written");
    assert!(matches!(Ring::open(options), Err(Error::NotARing { .. })));
}

#[test]
fn link_is_no_ring() {
    let (folder, _, file) = abandoned();
    symlink(file, folder.path().join("disruptor.linked")).expect("a link");
    let said =
        Ring::open(Options::new("linked").folder(folder.path())).expect_err("it is refused").to_string();
    assert!(said.ends_with("it is a link"), "{said}");
}

#[test]
fn file_of_another_user_is_used_only_if_that_user_is_trusted() {
    const USER: u32 = 4711;
    within("another user", || {
        let (folder, options, file) = abandoned();
        if chown(file, Some(USER), None).is_err() {
            return testkit::skip("only root can give a file to another user");
        }
        let _tap = Tap::<u64>::create(&options, 8).expect("it is free");
        chown(folder.path().join("disruptor-tap.numbers"), Some(USER), None).expect("as before");
        let pipeline = || Yields { read: Elsewhere }.pipeline();
        for refused in [
            pipeline().create(&options).map(drop),
            pipeline().attach(&options).map(drop),
            Observer::<u64>::open(&options).map(drop),
        ] {
            assert!(matches!(refused, Err(Error::OtherUser { user: USER, .. })), "{refused:?}");
        }
        assert_eq!(Ring::open(&options).expect("anybody may look").snapshot().published, 3);
        assert_eq!(resume!(Yields, &options.clone().trust_user(USER)), [1, 2, 3, 4]);
    });
}

/// `disruptor ring clean` may run at any time, even while a supervisor is restarting the producer.
#[test]
fn ring_is_never_removed_from_under_a_restarted_producer() {
    within("removals beside restarts", || {
        for _ in 0..30 {
            let (_folder, options, _) = abandoned();
            let ring = Ring::open(&options).expect("it is left");
            let removes = thread::spawn(move || ring.remove());
            let started =
                Yields { read: Elsewhere }.pipeline().create(&options).expect("it starts either way");
            let is_removed = removes.join().expect("no panic").is_ok();
            let named = Ring::open(&options).expect("the producer's ring has the name");
            assert_eq!(named.snapshot().published, if is_removed { 0 } else { 3 });
            // No other process is left, so there is nothing to wait for.
            drop(started.1.halt_within(std::time::Duration::ZERO));
        }
    });
}
